//! Reads a range of a cluster within the rate limit, and compares it with a chain.
//!
//! An increment stores the differences of raw keys, and a restore proves that there are none.

use std::collections::VecDeque;
use std::sync::Arc;

use esker_client::Snapshot;
use esker_client::bulk::{BulkClient, Entry, RawCut, RawView, Space, TxnExport, Versions};
use esker_etcd::backup::RowSource;
use esker_model::{KeyRange, Timestamp};
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};

use crate::chain::{Chain, Merged};
use crate::format::data::size_of;
use crate::{Error, KeyKind, Progress, RateLimit, Result};

/// The least that a response counts for in the rate limit, because the store may have read much and
/// found nothing new.
const MIN_CHUNK_BYTES: u64 = 16 << 10;

/// When a record of either kind expires, in seconds since 1970, rounded up.
pub(crate) fn expiry_s(entry: &Entry) -> Option<u64> {
    entry.expires_at_s.or(entry.expires_at_ms.map(|at_ms| at_ms.div_ceil(1_000)))
}

/// A client of the cluster, with the limit and the counts of one operation.
#[derive(Clone)]
pub(crate) struct Session {
    pub client: BulkClient,
    pub rate: RateLimit,
    pub progress: Progress,
}

impl Session {
    /// Waits until records are within the rate limit, and counts them. Returns their bytes.
    pub async fn charge(&self, entries: &[Entry]) -> u64 {
        let bytes = bytes_of(entries);
        self.rate.acquire(bytes.max(MIN_CHUNK_BYTES)).await;
        self.progress.add(entries.len() as u64, bytes);
        bytes
    }

    pub async fn now(&self) -> Result<Timestamp> {
        Ok(self.client.txn().timestamp().await?)
    }

    pub async fn live_rows(&self) -> Result<LiveRows<'_>> {
        Ok(LiveRows { session: self, snapshot: self.client.txn().snapshot(self.now().await?) })
    }

    pub fn scan_txn(&self, range: &KeyRange, versions: Versions) -> Scan {
        let export = self.client.export_txn(range.clone(), versions);
        Scan { session: self.clone(), cursor: Cursor::Txn(Box::new(export)) }
    }

    /// Scans raw keys. Each region's keys are from one moment. With a cut, that moment is the same for
    /// all regions.
    pub fn scan_raw(&self, range: &KeyRange, cut: Option<Arc<RawCut>>) -> Scan {
        let cursor = Cursor::Raw { cut, view: None, remainder: Some(range.clone()) };
        Scan { session: self.clone(), cursor }
    }
}

/// etcd's rows in the cluster. The snapshot holds garbage collection back while they are scanned.
pub(crate) struct LiveRows<'a> {
    session: &'a Session,
    snapshot: Snapshot,
}

impl RowSource for LiveRows<'_> {
    type Error = Error;

    fn read(&self, range: KeyRange) -> BoxStream<'static, Result<Vec<Entry>>> {
        let next = |mut scan: Scan| async move {
            Result::<_>::Ok(scan.next().await?.map(|(_, entries)| (entries, scan)))
        };
        let scan = self.session.scan_txn(&range, Versions::At(self.snapshot.timestamp()));
        stream::try_unfold(scan, next).boxed()
    }
}

pub(crate) fn bytes_of(entries: &[Entry]) -> u64 {
    entries.iter().map(size_of).sum::<usize>() as u64
}

/// A scan of the records of a range. The records of each space come in key order.
pub(crate) struct Scan {
    session: Session,
    cursor: Cursor,
}

enum Cursor {
    Txn(Box<TxnExport>),
    Raw { cut: Option<Arc<RawCut>>, view: Option<Box<RawView>>, remainder: Option<KeyRange> },
}

impl Scan {
    pub async fn next(&mut self) -> Result<Option<(Space, Vec<Entry>)>> {
        let chunk = match &mut self.cursor {
            Cursor::Txn(export) => export.next().await?.map(|entries| (Space::Txn, entries)),
            Cursor::Raw { cut, view, remainder } => loop {
                if let Some(open) = view {
                    if let Some((family, entries)) = open.next().await? {
                        break Some((Space::Raw(family), entries));
                    }
                    *remainder = open.remainder();
                    *view = None;
                }
                let Some(range) = remainder.take() else { break None };
                *view = Some(Box::new(match cut {
                    Some(cut) => cut.view(range)?,
                    None => self.session.client.raw_view(range).await?,
                }));
            },
        };
        if let Some((_, entries)) = &chunk {
            self.session.charge(entries).await;
        }
        Ok(chunk)
    }
}

/// A key that a cluster and a chain disagree on.
pub(crate) enum Difference {
    /// Only the chain has this record.
    Stored(Entry),
    /// The cluster has this record, and the chain has none or another.
    Live(Entry),
}

/// The differences between a scan and a chain. The differences of each space come in key order.
pub(crate) struct Comparison {
    /// `None` after its end.
    scan: Option<Scan>,
    space: Space,
    live: VecDeque<Entry>,
    stored: Vec<(Space, Merged)>,
}

impl Comparison {
    pub fn new(scan: Scan, chain: &Chain, kind: KeyKind, range: &KeyRange, at: Timestamp) -> Self {
        let stored = kind.spaces().iter().map(|&space| (space, chain.read(space, range, at)));
        Comparison {
            scan: Some(scan),
            space: kind.space(),
            live: VecDeque::new(),
            stored: stored.collect(),
        }
    }

    pub async fn next(&mut self) -> Result<Option<(Space, Difference)>> {
        while let Some(scan) = &mut self.scan {
            let Some(live) = self.live.pop_front() else {
                match scan.next().await? {
                    Some((space, entries)) => (self.space, self.live) = (space, entries.into()),
                    None => self.scan = None,
                }
                continue;
            };
            let space = self.space;
            let at = self.stored.iter().position(|(stored, _)| *stored == space);
            let merged = &mut self.stored[at.expect("a scan has the spaces of its kind")].1;
            match merged.next_up_to(Some(&live.key[..])).await? {
                Some(stored) if stored.key < live.key => {
                    self.live.push_front(live);
                    return Ok(Some((space, Difference::Stored(stored))));
                }
                Some(stored)
                    if stored.value == live.value
                        && (stored.expires_at_s, stored.expires_at_ms)
                            == (live.expires_at_s, live.expires_at_ms) => {}
                _ => return Ok(Some((space, Difference::Live(live)))),
            }
        }
        while let Some((space, merged)) = self.stored.last_mut() {
            if let Some(stored) = merged.next_up_to(None).await? {
                return Ok(Some((*space, Difference::Stored(stored))));
            }
            self.stored.pop();
        }
        Ok(None)
    }
}
