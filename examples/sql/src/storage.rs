//! GlueSQL's access to one Esker transaction. GlueSQL is synchronous, so each call blocks.

use std::fmt::Display;

use esker::{Bytes, ClientError, Scan, Transaction, TxnClient};
use gluesql_core::error::{Error, Result};
use gluesql_core::plan::StatementPlan;
use gluesql_core::{planner, store};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;

/// A storage for GlueSQL, which runs at most one transaction at a time.
pub struct Storage<'a> {
    runtime: Handle,
    db: TxnClient,
    current: Current<'a>,
    /// The number of rows without a primary key that this storage has appended.
    pub(crate) appended: u64,
}

enum Current<'a> {
    None,
    /// A transaction that GlueSQL began, and will end.
    Owned(Box<Transaction>),
    /// A transaction of [`TxnClient::run`], which commits it.
    Borrowed(&'a mut Transaction),
}

impl<'a> Storage<'a> {
    /// A storage on which GlueSQL begins and ends transactions.
    pub fn new(runtime: Handle, db: TxnClient) -> Self {
        Storage { runtime, db, current: Current::None, appended: 0 }
    }

    /// A storage on the same database, whose statements all run in `txn`.
    pub(crate) fn within<'b>(&self, txn: &'b mut Transaction) -> Storage<'b> {
        Storage {
            current: Current::Borrowed(txn),
            ..Storage::new(self.runtime.clone(), self.db.clone())
        }
    }

    pub(crate) fn is_in_transaction(&self) -> bool {
        !matches!(self.current, Current::None)
    }

    pub(crate) fn db(&self) -> &TxnClient {
        &self.db
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Runs a read. GlueSQL plans a statement before it begins a transaction, so there may be none.
    pub(crate) fn read<T>(
        &self,
        read: impl AsyncFnOnce(&Transaction) -> Result<T, ClientError>,
    ) -> Result<T> {
        let read = async {
            match &self.current {
                Current::None => read(&self.db.begin_optimistic().await?).await,
                Current::Owned(txn) => read(txn).await,
                Current::Borrowed(txn) => read(txn).await,
            }
        };
        self.runtime.block_on(read).map_err(failure)
    }

    pub(crate) fn write<T>(
        &mut self,
        write: impl AsyncFnOnce(&mut Transaction) -> Result<T, ClientError>,
    ) -> Result<T> {
        let txn = match &mut self.current {
            Current::None => return Err(failure("a write needs a transaction")),
            Current::Owned(txn) => &mut **txn,
            Current::Borrowed(txn) => &mut **txn,
        };
        self.runtime.block_on(write(txn)).map_err(failure)
    }

    pub(crate) fn get<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>> {
        self.read(async |txn| txn.get(key).await)?.map(|value| decode(&value)).transpose()
    }

    /// The values of a scan, which are read as the iterator advances.
    pub(crate) fn values(&self, mut scan: Scan) -> impl Iterator<Item = Result<Bytes>> {
        std::iter::from_fn(move || self.runtime.block_on(scan.next()).transpose())
            .map(|pair| pair.map(|(_, value)| value).map_err(failure))
    }

    fn end(&mut self) -> Result<Transaction> {
        match std::mem::replace(&mut self.current, Current::None) {
            Current::Owned(txn) => Ok(*txn),
            other => {
                self.current = other;
                Err(failure("there is no BEGIN to end"))
            }
        }
    }
}

impl store::Transaction for Storage<'_> {
    /// Returns whether GlueSQL must commit after the statement.
    fn begin(&mut self, autocommit: bool) -> Result<bool> {
        if self.is_in_transaction() {
            return if autocommit { Ok(false) } else { Err(failure("transactions do not nest")) };
        }
        let txn = self.runtime.block_on(self.db.begin_optimistic()).map_err(failure)?;
        self.current = Current::Owned(Box::new(txn));
        Ok(autocommit)
    }

    fn rollback(&mut self) -> Result<()> {
        self.end().map(drop)
    }

    fn commit(&mut self) -> Result<()> {
        let txn = self.end()?;
        self.runtime.block_on(txn.commit()).map(drop).map_err(failure)
    }
}

impl store::Planner for Storage<'_> {
    /// GlueSQL's default plan uses no secondary index.
    fn plan(&self, statement: StatementPlan) -> Result<StatementPlan> {
        let schemas = planner::fetch_schema_map(self, &statement)?;
        planner::validate(&schemas, &statement)?;
        let passes = [planner::plan_primary_key, planner::plan_index, planner::plan_hash_join];
        let statement = planner::plan_schemaless(&schemas, statement)?;
        let statement = passes.into_iter().fold(statement, |plan, pass| pass(&schemas, plan));
        Ok(planner::plan_aggregate(statement))
    }
}

impl store::AlterTable for Storage<'_> {}
impl store::CustomFunction for Storage<'_> {}
impl store::CustomFunctionMut for Storage<'_> {}
impl store::Metadata for Storage<'_> {}

pub(crate) fn failure(cause: impl Display) -> Error {
    Error::StorageMsg(cause.to_string())
}

pub(crate) fn encode(value: &impl Serialize) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    ciborium::into_writer(value, &mut bytes).map_err(failure)?;
    Ok(bytes)
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    ciborium::from_reader(bytes).map_err(failure)
}
