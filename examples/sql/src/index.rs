//! Secondary indexes. As GlueSQL requires, NULL sorts above every value.

use std::cmp::Ordering;

use esker::tuple::Subspace;
use gluesql_core::ast::{Expr, IndexOperator, OrderByExpr};
use gluesql_core::chrono::Utc;
use gluesql_core::data::{Key, Schema, SchemaIndex, SchemaIndexOrd, Value};
use gluesql_core::error::Result;
use gluesql_core::executor::{RowContext, evaluate_stateless};
use gluesql_core::plan::plan_scalar_expr;
use gluesql_core::store::{Index, IndexError, IndexMut, RowIter, Store, StoreMut};

use crate::storage::{Storage, failure};
use crate::table::Record;

pub(crate) fn of_table(table: &str) -> Subspace {
    Subspace::from(("index", table))
}

/// The entries of all rows that have one value in an index.
fn of_value(index: &Subspace, value: &Value) -> Result<Subspace> {
    Ok(index.subspace(&(value.is_null(), Key::try_from(value)?.to_cmp_be_bytes()?)))
}

fn evaluate(schema: &Schema, expr: &Expr, values: &[Value]) -> Result<Value> {
    let columns: Vec<String> =
        schema.column_defs.iter().flatten().map(|it| it.name.clone()).collect();
    let row = RowContext::RefVecData { columns: &columns, values };
    evaluate_stateless(Some(row), &plan_scalar_expr(expr.clone()))?.try_into()
}

/// The keys of a row's entries in all indexes of its table.
pub(crate) fn entries(schema: &Schema, key: &Key, values: &[Value]) -> Result<Vec<Vec<u8>>> {
    let entry = |index: &SchemaIndex| {
        let value = evaluate(schema, &index.expr, values)?;
        let index = of_table(&schema.table_name).subspace(&index.name);
        Ok(of_value(&index, &value)?.pack(&key.to_cmp_be_bytes()?))
    };
    schema.indexes.iter().map(entry).collect()
}

/// A literal in the type of the indexed column. `None` if that would round it, or if the index is
/// on an expression, whose type is unknown.
fn as_column(schema: &Schema, expr: &Expr, literal: &Value) -> Option<Value> {
    let Expr::Identifier(name) = expr else { return None };
    let column = schema.column_defs.iter().flatten().find(|column| column.name == *name)?;
    let cast = literal.cast(&column.data_type).ok()?;
    let back = literal.get_type().map_or(Ok(Value::Null), |kind| cast.cast(&kind)).ok()?;
    (matches!(literal, Value::Str(_) | Value::Null) || back == *literal).then_some(cast)
}

/// The part of an index whose values satisfy a comparison with `value`.
fn range(index: &Subspace, operator: &IndexOperator, value: &Value) -> Result<(Vec<u8>, Vec<u8>)> {
    let ((start, end), (below, above)) = (index.range(), of_value(index, value)?.range());
    Ok(match operator {
        IndexOperator::Eq => (below, above),
        IndexOperator::Lt => (start, below),
        IndexOperator::LtEq => (start, above),
        IndexOperator::Gt => (above, end),
        IndexOperator::GtEq => (below, end),
    })
}

fn satisfies(value: &Value, operator: &IndexOperator, literal: &Value) -> bool {
    let order = if value.is_null() || literal.is_null() {
        Some(value.is_null().cmp(&literal.is_null()))
    } else {
        value.evaluate_cmp(literal)
    };
    order.is_some_and(match operator {
        IndexOperator::Eq => Ordering::is_eq,
        IndexOperator::Lt => Ordering::is_lt,
        IndexOperator::LtEq => Ordering::is_le,
        IndexOperator::Gt => Ordering::is_gt,
        IndexOperator::GtEq => Ordering::is_ge,
    })
}

impl Index for Storage<'_> {
    fn scan_indexed_data<'a>(
        &'a self,
        table: &str,
        name: &str,
        is_ascending: Option<bool>,
        comparison: Option<(&IndexOperator, Value)>,
    ) -> Result<RowIter<'a>> {
        let (schema, index) = (self.schema(table)?, of_table(table).subspace(&name));
        let found = schema.indexes.iter().find(|index| index.name == name);
        let expr =
            found.ok_or_else(|| IndexError::IndexNameDoesNotExist(name.to_owned()))?.expr.clone();
        // A comparison that names no range of the index filters all of it.
        let (keys, filter) = match comparison {
            None => (index.range(), None),
            Some((operator, literal)) => match as_column(&schema, &expr, &literal) {
                Some(value) => (range(&index, operator, &value)?, None),
                None => (index.range(), Some((operator.clone(), literal))),
            },
        };
        let scan = self.read(async |txn| Ok(txn.range(keys)))?;
        let scan = if is_ascending == Some(false) { scan.rev() } else { scan };
        let row = move |row_key: &[u8]| -> Result<Option<(Key, Vec<Value>)>> {
            let record: Record =
                self.get(row_key)?.ok_or_else(|| failure("an index entry has no row"))?;
            let is_wanted = match &filter {
                Some((operator, literal)) => {
                    satisfies(&evaluate(&schema, &expr, &record.values)?, operator, literal)
                }
                None => true,
            };
            Ok(is_wanted.then_some((record.key, record.values)))
        };
        Ok(Box::new(
            self.values(scan).filter_map(move |key| key.and_then(|key| row(&key)).transpose()),
        ))
    }
}

impl IndexMut for Storage<'_> {
    fn create_index(&mut self, table: &str, name: &str, column: &OrderByExpr) -> Result<()> {
        let mut schema = self.schema(table)?;
        if schema.indexes.iter().any(|index| index.name == name) {
            return Err(IndexError::IndexNameAlreadyExists(name.to_owned()).into());
        }
        schema.indexes.push(SchemaIndex {
            name: name.to_owned(),
            expr: column.expr.clone(),
            order: SchemaIndexOrd::Both,
            created: Utc::now().naive_utc(),
        });
        self.insert_schema(&schema)?;
        // This scan conflicts with every row that is written meanwhile, so none is left out.
        let rows = self.scan_data(table)?.collect::<Result<_>>()?;
        self.insert_data(table, rows)
    }

    fn drop_index(&mut self, table: &str, name: &str) -> Result<()> {
        let mut schema = self.schema(table)?;
        if schema.indexes.extract_if(.., |index| index.name == name).count() == 0 {
            return Err(IndexError::IndexNameDoesNotExist(name.to_owned()).into());
        }
        self.insert_schema(&schema)?;
        self.write(async |txn| txn.delete_range(of_table(table).subspace(&name)).await)
    }
}
