//! Schemas and rows.

use esker::tuple::{Subspace, pack};
use gluesql_core::data::{Key, Schema, Value};
use gluesql_core::error::Result;
use gluesql_core::store::{IndexError, RowIter, Store, StoreMut};
use serde::{Deserialize, Serialize};

use crate::index;
use crate::storage::{Storage, decode, encode};

/// A stored row.
#[derive(Serialize, Deserialize)]
pub(crate) struct Record {
    pub key: Key,
    pub values: Vec<Value>,
    /// The keys of the row's index entries. They cannot be derived again after a column is dropped.
    entries: Vec<Vec<u8>>,
}

fn schema_key(table: &str) -> Vec<u8> {
    pack(&("schema", table))
}

fn rows(table: &str) -> Subspace {
    Subspace::from(("row", table))
}

fn row_key(table: &str, key: &Key) -> Result<Vec<u8>> {
    Ok(rows(table).pack(&key.to_cmp_be_bytes()?))
}

impl Storage<'_> {
    pub(crate) fn schema(&self, table: &str) -> Result<Schema> {
        Ok(self.fetch_schema(table)?.ok_or_else(|| IndexError::TableNotFound(table.to_owned()))?)
    }

    /// Deletes the index entries of those rows that exist.
    fn delete_entries(&mut self, row_keys: &[Vec<u8>]) -> Result<()> {
        for (_, record) in self.read(async |txn| txn.batch_get(row_keys).await)? {
            for entry in decode::<Record>(&record)?.entries {
                self.write(async |txn| txn.delete(entry).await)?;
            }
        }
        Ok(())
    }
}

impl Store for Storage<'_> {
    fn fetch_schema(&self, table: &str) -> Result<Option<Schema>> {
        self.get(&schema_key(table))
    }

    fn fetch_all_schemas(&self) -> Result<Vec<Schema>> {
        let scan = self.read(async |txn| Ok(txn.range(Subspace::from("schema"))))?;
        self.values(scan).map(|schema| decode(&schema?)).collect()
    }

    fn fetch_data(&self, table: &str, key: &Key) -> Result<Option<Vec<Value>>> {
        Ok(self.get::<Record>(&row_key(table, key)?)?.map(|record| record.values))
    }

    fn scan_data<'a>(&'a self, table: &str) -> Result<RowIter<'a>> {
        let scan = self.read(async |txn| Ok(txn.range(rows(table))))?;
        let records = self.values(scan).map(|record| decode::<Record>(&record?));
        Ok(Box::new(records.map(|record| record.map(|record| (record.key, record.values)))))
    }
}

impl StoreMut for Storage<'_> {
    fn insert_schema(&mut self, schema: &Schema) -> Result<()> {
        let value = encode(schema)?;
        self.write(async |txn| txn.put(schema_key(&schema.table_name), value).await)
    }

    /// Takes the same time for a table of any size.
    fn delete_schema(&mut self, table: &str) -> Result<()> {
        self.write(async |txn| {
            txn.delete(schema_key(table)).await?;
            txn.delete_range(rows(table)).await?;
            txn.delete_range(index::of_table(table)).await
        })
    }

    /// Numbers the rows by their transaction's start timestamp, which no other transaction has.
    fn append_data(&mut self, table: &str, rows: Vec<Vec<Value>>) -> Result<()> {
        let start = self.write(async |txn| Ok(txn.start_ts()))?;
        let number = |values| {
            self.appended += 1;
            (Key::U128(u128::from(start.0) << 64 | u128::from(self.appended)), values)
        };
        let rows = rows.into_iter().map(number).collect();
        self.insert_data(table, rows)
    }

    fn insert_data(&mut self, table: &str, rows: Vec<(Key, Vec<Value>)>) -> Result<()> {
        // This read conflicts with a concurrent CREATE INDEX, so no row misses its entry.
        let schema = self.schema(table)?;
        let row_keys =
            rows.iter().map(|(key, _)| row_key(table, key)).collect::<Result<Vec<_>>>()?;
        self.delete_entries(&row_keys)?;
        for ((key, values), row_key) in rows.into_iter().zip(row_keys) {
            let entries = index::entries(&schema, &key, &values)?;
            let record = Record { key, values, entries };
            let value = encode(&record)?;
            self.write(async |txn| {
                for entry in &record.entries {
                    txn.put(entry, &row_key).await?;
                }
                txn.put(&row_key, value).await
            })?;
        }
        Ok(())
    }

    fn delete_data(&mut self, table: &str, keys: Vec<Key>) -> Result<()> {
        let row_keys = keys.iter().map(|key| row_key(table, key)).collect::<Result<Vec<_>>>()?;
        self.delete_entries(&row_keys)?;
        row_keys.into_iter().try_for_each(|key| self.write(async |txn| txn.delete(key).await))
    }
}
