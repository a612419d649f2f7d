//! One user's statements.

use std::error::Error;

use esker::TxnClient;
use gluesql_core::ast::Statement;
use gluesql_core::prelude::{Payload, Result, execute, parse, translate};
use gluesql_core::store::{Planner, Transaction};
use tokio::runtime::Handle;
use tokio::task::block_in_place;

use crate::Storage;

/// A connection to the database. It blocks, so use it outside of asynchronous code.
pub struct Session {
    storage: Storage<'static>,
    /// Whether an error has rolled back a transaction that its user has not ended yet.
    is_aborted: bool,
}

impl Session {
    /// A session on a multi-threaded runtime.
    pub fn new(runtime: Handle, db: TxnClient) -> Session {
        Session { storage: Storage::new(runtime, db), is_aborted: false }
    }

    /// Executes statements as one transaction, which is retried after conflicts and outages, and
    /// takes effect once.
    ///
    /// After `BEGIN`, a transaction lasts over several calls until `COMMIT` or `ROLLBACK`. Only its
    /// user can retry it, and any error rolls it back. Its remaining statements then fail.
    pub fn execute(&mut self, sql: &str) -> Result<Vec<Payload>, Box<dyn Error>> {
        let statements =
            parse(sql).and_then(|all| all.iter().map(translate).collect::<Result<Vec<_>>>());
        let begins = statements.iter().flatten().any(|it| *it == Statement::StartTransaction);
        let ends = statements.as_deref().is_ok_and(ends_transaction);
        if self.is_aborted {
            // Each of the remaining statements would otherwise commit by itself.
            self.is_aborted = !ends;
            return match statements.as_deref() {
                Ok([Statement::Rollback]) => Ok(vec![Payload::Rollback]),
                _ if ends => Err("the transaction was rolled back after an error".into()),
                _ => Err("the transaction has failed: end it with ROLLBACK".into()),
            };
        }
        if begins || self.storage.is_in_transaction() {
            let executed = statements.and_then(|all| execute_all(&mut self.storage, &all));
            if executed.is_err() && self.storage.is_in_transaction() {
                self.is_aborted = !ends;
                self.storage.rollback()?;
            }
            return Ok(executed?);
        }
        let (storage, statements) = (&self.storage, statements?);
        storage.runtime().block_on(storage.db().run(async |txn| {
            Ok(block_in_place(|| execute_all(&mut storage.within(txn), &statements))?)
        }))
    }
}

/// Whether there is a `COMMIT` or a `ROLLBACK` that no `BEGIN` follows.
fn ends_transaction(statements: &[Statement]) -> bool {
    let mut last = statements.iter().rev().take_while(|it| **it != Statement::StartTransaction);
    last.any(|it| matches!(it, Statement::Commit | Statement::Rollback))
}

/// Plans each statement only after the previous one, which may have changed a schema.
fn execute_all(storage: &mut Storage<'_>, statements: &[Statement]) -> Result<Vec<Payload>> {
    let one = |statement: &Statement| {
        let plan = storage.plan(statement.clone().into())?;
        execute(storage, &plan)
    };
    statements.iter().map(one).collect()
}
