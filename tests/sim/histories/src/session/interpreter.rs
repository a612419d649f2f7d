//! Turns the steps of a program into calls of the client, and their results into recorded operations.

use std::time::Duration;

use bytes::Bytes;
use esker_client::txn::Transaction;
use esker_client::{ClientError, Scan};
use esker_model::KeyRange;

use crate::attempt::{Attempt, Found, Op, Operand, point, successor};
use crate::history::Value;
use crate::program::{CURSOR, QUEUE, ScanStep, Step, is_counter_key, queue};

/// The scan of the items behind a cursor.
pub fn tail(cursor: Option<&Bytes>, limit: usize) -> ScanStep {
    let behind = KeyRange::from(cursor.map(|cursor| successor(cursor)).unwrap_or_default());
    let range = queue().intersection(&behind).expect("a cursor is a key of the queue");
    ScanStep {
        range,
        is_reverse: false,
        is_keys_only: false,
        limit: Some(limit),
        is_streamed: false,
    }
}

pub fn last_key(found: &Found) -> Option<Bytes> {
    let Found::Rows(rows) = found else { return None };
    rows.last().map(|(key, _)| key.clone())
}

/// The result of a get as that of a scan.
pub fn row(key: &Bytes, value: Option<Bytes>) -> (KeyRange, Found) {
    (point(key), Found::Rows(value.map(|value| (key.clone(), value)).into_iter().collect()))
}

/// Runs a scan. Returns the range that it covered, and what it found there.
pub async fn scan(mut scan: Scan, step: &ScanStep) -> Result<(KeyRange, Found), ClientError> {
    if step.is_reverse {
        scan = scan.rev();
    }
    if step.is_keys_only {
        scan = scan.keys_only();
    }
    let mut rows = Vec::new();
    match (step.is_streamed, step.limit) {
        (true, limit) => {
            while Some(rows.len()) != limit
                && let Some(row) = scan.next().await?
            {
                rows.push(row);
            }
        }
        (false, Some(limit)) => rows = scan.limit(limit).to_vec().await?,
        (false, None) => rows = scan.to_vec().await?,
    }
    // If the scan returned too many rows or a foreign key, the rows will not match this range.
    let passed = step.limit.and_then(|limit| rows.get(limit - 1)).and_then(|(last, _)| {
        let (start, end) = if step.is_reverse {
            (last.clone(), None)
        } else {
            (Bytes::new(), Some(successor(last)))
        };
        step.range.intersection(&KeyRange::new(start, end).ok()?)
    });
    if step.is_reverse {
        rows.reverse();
    }
    let found = if step.is_keys_only {
        Found::Keys(rows.into_iter().map(|(key, _)| key).collect())
    } else {
        Found::Rows(rows)
    };
    Ok((passed.unwrap_or_else(|| step.range.clone()), found))
}

/// Runs steps in a transaction, and records the operations that succeed.
pub struct Interpreter<'a> {
    pub txn: &'a mut Transaction,
    pub attempt: Attempt,
}

impl Interpreter<'_> {
    pub async fn step(&mut self, step: &Step) -> Result<(), ClientError> {
        match step {
            Step::Get { keys, is_validated } => self.get(keys, *is_validated).await?,
            Step::Scan { scan, is_validated } => _ = self.scan(scan, *is_validated).await?,
            Step::Count(range) => {
                let count = self.txn.count(range).await?;
                self.read((range.clone(), Found::Count(count)), true);
            }
            Step::GetForUpdate(key) => {
                let value = self.txn.get_for_update(key).await?;
                self.attempt.ops.push(Op::Lock(point(key)));
                self.read(row(key, value), true);
            }
            Step::AddReadConflict(range) => {
                self.txn.add_read_conflict(range)?;
                let (range, found) = (range.clone(), Found::Anything);
                self.attempt.ops.push(Op::Read { range, found, is_protected: true });
            }
            Step::LockRange(range) => {
                self.txn.lock_range(range).await?;
                self.attempt.ops.push(Op::Lock(range.clone()));
            }
            Step::Put { key, ttl } => self.put(key.clone(), self.value(key), *ttl).await?,
            Step::Delete(key) => {
                self.txn.delete(key).await?;
                self.attempt.ops.push(Op::Delete(key.clone()));
            }
            Step::Apply(key, operand) => {
                match *operand {
                    Operand::Add(number) => self.txn.add(key, number).await?,
                    Operand::Min(number) => self.txn.min(key, number).await?,
                    Operand::Max(number) => self.txn.max(key, number).await?,
                }
                self.attempt.ops.push(Op::Apply(key.clone(), *operand));
            }
            Step::DeleteRange(range) => self.delete_range(range.clone()).await?,
            Step::Enqueue => {
                let value = Bytes::from(format!("T{}.{}", self.attempt.id, self.attempt.ops.len()));
                self.txn.put_versionstamped(QUEUE, &value).await?;
                self.attempt.ops.push(Op::Enqueue(value));
            }
            Step::Consume { limit, is_validated, deletes } => {
                self.consume(*limit, *is_validated, *deletes).await?;
            }
            Step::Pause(pause) => tokio::time::sleep(*pause).await,
        }
        Ok(())
    }

    /// A value that identifies the next operation.
    fn value(&self, key: &[u8]) -> Bytes {
        let (id, nth) = (self.attempt.id, self.attempt.ops.len() as i64);
        if is_counter_key(key) {
            (id.cast_signed() * 1_000 + nth).to_string().into()
        } else {
            Value { writer: id, numbers: vec![nth] }.encode().into()
        }
    }

    fn read(&mut self, (range, found): (KeyRange, Found), is_validated: bool) {
        let is_protected = if self.attempt.is_serializable {
            is_validated
        } else {
            self.attempt.has_locked(&range)
        };
        self.attempt.ops.push(Op::Read { range, found, is_protected });
    }

    async fn get(&mut self, keys: &[Bytes], is_validated: bool) -> Result<(), ClientError> {
        let txn = &*self.txn;
        if let [key] = keys {
            let value =
                if is_validated { txn.get(key).await? } else { txn.snapshot().get(key).await? };
            self.read(row(key, value), is_validated);
            return Ok(());
        }
        let asked = keys.to_vec();
        let rows = if is_validated {
            txn.batch_get(asked).await?
        } else {
            txn.snapshot().batch_get(asked).await?
        };
        for key in keys {
            let value = rows.iter().find(|row| row.0 == *key).map(|row| row.1.clone());
            self.read(row(key, value), is_validated);
        }
        Ok(())
    }

    /// Returns the highest key that the scan found with its value.
    async fn scan(
        &mut self,
        step: &ScanStep,
        is_validated: bool,
    ) -> Result<Option<Bytes>, ClientError> {
        let range = step.range.clone();
        let rows =
            if is_validated { self.txn.range(range) } else { self.txn.snapshot().range(range) };
        let read = scan(rows, step).await?;
        let last = last_key(&read.1);
        self.read(read, is_validated);
        Ok(last)
    }

    async fn put(
        &mut self,
        key: Bytes,
        value: Bytes,
        ttl: Option<Duration>,
    ) -> Result<(), ClientError> {
        match ttl {
            Some(ttl) => self.txn.put_with_ttl(&key, &value, ttl).await?,
            None => self.txn.put(&key, &value).await?,
        }
        self.attempt.ops.push(Op::Put { key, value, ttl });
        Ok(())
    }

    async fn delete_range(&mut self, range: KeyRange) -> Result<(), ClientError> {
        self.txn.delete_range(range.clone()).await?;
        self.attempt.ops.push(Op::DeleteRange(range));
        Ok(())
    }

    async fn consume(
        &mut self,
        limit: usize,
        is_validated: bool,
        deletes: bool,
    ) -> Result<(), ClientError> {
        let key = Bytes::from(CURSOR);
        let cursor = self.txn.get(&key).await?;
        self.read(row(&key, cursor.clone()), true);
        let Some(last) = self.scan(&tail(cursor.as_ref(), limit), is_validated).await? else {
            return Ok(());
        };
        if deletes {
            let taken = KeyRange::new(QUEUE.into(), Some(successor(&last)));
            self.delete_range(taken.expect("an item is in the queue")).await?;
        }
        self.put(key, last, None).await
    }
}
