//! In-memory rows, with the stores' snapshots and write conflicts, and with injected faults.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_model::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::async_trait;

use crate::error::{Error, Result};
use crate::layout::Row;
use crate::storage::{Commit, Page, Scan, Storage, Writes};

/// What happens to the next commit.
pub enum Fault {
    /// It is applied, and its response is lost.
    LoseResponse,
    /// It arrives when the sender is dropped.
    Delay(oneshot::Receiver<()>),
    /// It is applied, and its response arrives when the sender is dropped.
    DelayResponse(oneshot::Receiver<()>),
}

type Versions = Vec<(Timestamp, Option<Bytes>)>;

pub struct Inner {
    rows: BTreeMap<Bytes, Versions>,
    began: Instant,
    last: Timestamp,
    pub fault: Option<Fault>,
    pub commits_before_fault: usize,
    /// How long the next `get` takes.
    pub stall: Option<Duration>,
    /// Whether all rows share a region. Otherwise each table has its own.
    pub is_one_region: bool,
    /// A table whose region refuses writes, and one whose region refuses reads.
    pub full_table: Option<u8>,
    pub unreadable_table: Option<u8>,
    /// How long such a refusal takes.
    pub refusal_time: Duration,
    /// A scan's page ends at this size.
    pub page_bytes: usize,
    /// How long each page occupies its connection.
    pub page_time: Option<Duration>,
    pub rows_scanned: usize,
    pub begins: usize,
    pub commits: usize,
}

/// The rows, and a client's connection to them, on which a read waits behind the pages in flight.
#[derive(Clone)]
pub struct Memory(Arc<Mutex<Inner>>, Arc<tokio::sync::Mutex<()>>);

fn visible(row: &Bytes, versions: &Versions, at: Timestamp) -> Option<Row> {
    let (_, content) = versions.iter().rfind(|(committed, _)| *committed <= at)?;
    Some((row.clone(), content.clone()?))
}

impl Inner {
    fn timestamp(&mut self) -> Timestamp {
        self.last =
            self.last.next().max(Timestamp::new(self.began.elapsed().as_millis() as u64, 0));
        self.last
    }

    fn next_fault(&mut self) -> Option<Fault> {
        let is_due = self.commits_before_fault == 0;
        self.commits_before_fault = self.commits_before_fault.saturating_sub(1);
        self.fault.take_if(|_| is_due)
    }

    pub fn write(&mut self, writes: Writes) -> Timestamp {
        let at = self.timestamp();
        writes
            .into_iter()
            .for_each(|(row, content)| self.rows.entry(row).or_default().push((at, content)));
        at
    }

    /// The rows that exist now.
    pub fn current(&self) -> Vec<Row> {
        self.rows.iter().filter_map(|(row, versions)| visible(row, versions, self.last)).collect()
    }
}

impl Memory {
    pub fn new() -> Memory {
        let (rows, last, fault, stall, rows_scanned, begins, commits) = Default::default();
        let inner = Inner {
            rows,
            began: Instant::now(),
            last,
            fault,
            commits_before_fault: 0,
            stall,
            is_one_region: false,
            full_table: None,
            unreadable_table: None,
            refusal_time: Duration::ZERO,
            page_bytes: 1 << 20,
            page_time: None,
            rows_scanned,
            begins,
            commits,
        };
        Memory(Arc::new(Mutex::new(inner)), Arc::default())
    }

    pub fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock()
    }

    /// Fails if one of the rows is in this table.
    async fn refuse(&self, table: Option<u8>, rows: &[Bytes]) -> Result<()> {
        if rows.iter().all(|row| Some(row[4]) != table) {
            return Ok(());
        }
        let time = self.lock().refusal_time;
        tokio::time::sleep(time).await;
        Err(Error::Storage("a region is unavailable".to_owned()))
    }

    async fn check_readable(&self, rows: &[Bytes]) -> Result<()> {
        let table = self.lock().unreadable_table;
        self.refuse(table, rows).await
    }
}

#[async_trait]
impl Storage for Memory {
    async fn get(&self, at: Timestamp, rows: Vec<Bytes>) -> Result<Vec<Row>> {
        let stall = self.lock().stall.take();
        match stall {
            Some(stall) => tokio::time::sleep(stall).await,
            None => tokio::task::yield_now().await,
        }
        drop(self.1.lock().await);
        self.check_readable(&rows).await?;
        let inner = self.lock();
        Ok(rows.iter().filter_map(|row| visible(row, inner.rows.get(row)?, at)).collect())
    }

    async fn scan(
        &self,
        at: Timestamp,
        rows: Range<Bytes>,
        scan: Scan,
        limit: u32,
    ) -> Result<Page> {
        tokio::task::yield_now().await;
        let page_time = self.lock().page_time;
        if let Some(time) = page_time {
            let _connection = self.1.lock().await;
            tokio::time::sleep(time).await;
        }
        self.check_readable(std::slice::from_ref(&rows.start)).await?;
        let (mut inner, limit) = (self.lock(), limit as usize);
        let found = inner.rows.range(rows).filter_map(|(row, versions)| visible(row, versions, at));
        let mut found: Vec<Row> = match scan {
            Scan::Ascending => found.take(limit).collect(),
            Scan::Descending => found.rev().take(limit).collect(),
            Scan::Keys => found.take(limit).map(|(row, _)| (row, Bytes::new())).collect(),
        };
        let mut bytes = 0;
        found.retain(|(row, content)| {
            let fits = bytes < inner.page_bytes;
            bytes += row.len() + content.len();
            fits
        });
        inner.rows_scanned += found.len();
        Ok(Page { has_more: found.len() == limit || bytes >= inner.page_bytes, pairs: found })
    }

    fn for_lists(&self) -> Arc<dyn Storage> {
        Arc::new(Memory(Arc::clone(&self.0), Arc::default()))
    }

    async fn begin(&self) -> Result<Box<dyn Commit>> {
        self.lock().begins += 1;
        let start = self.lock().timestamp();
        Ok(Box::new(Begun { memory: self.clone(), start }))
    }

    async fn one_phase_rows(&self, writes: &Writes) -> Result<usize> {
        let is_one_region = self.lock().is_one_region;
        let region = |row: &Bytes| if is_one_region { 0 } else { row[4] };
        let first = writes.keys().next().map(region);
        Ok(writes.keys().take_while(|row| Some(region(row)) == first).count())
    }

    async fn reserve(&self) -> Result<()> {
        Ok(())
    }
}

struct Begun {
    memory: Memory,
    start: Timestamp,
}

#[async_trait]
impl Commit for Begun {
    fn start(&self) -> Timestamp {
        self.start
    }

    async fn commit(self: Box<Self>, writes: Writes) -> Result<Timestamp> {
        let mut fault = self.memory.lock().next_fault();
        match &mut fault {
            Some(Fault::Delay(arrival)) => _ = arrival.await,
            _ => tokio::task::yield_now().await,
        }
        let (table, rows) = (self.memory.lock().full_table, Vec::from_iter(writes.keys().cloned()));
        self.memory.refuse(table, &rows).await?;
        let at = self.apply(writes)?;
        match fault {
            Some(Fault::LoseResponse) => {
                return Err(Error::OutcomeUnknown("the response is lost".to_owned()));
            }
            Some(Fault::DelayResponse(arrival)) => _ = arrival.await,
            _ => {}
        }
        Ok(at)
    }
}

impl Begun {
    fn apply(&self, writes: Writes) -> Result<Timestamp> {
        let mut inner = self.memory.lock();
        let is_newer = |row: &Bytes| {
            inner
                .rows
                .get(row)
                .and_then(|versions| versions.last())
                .is_some_and(|(at, _)| *at > self.start)
        };
        if writes.keys().any(is_newer) {
            return Err(Error::Storage("a write conflict".to_owned()));
        }
        inner.commits += 1;
        Ok(inner.write(writes))
    }
}
