//! A transaction's buffer: its writes and its locked reads, and scans that merge them with a
//! snapshot.
//!
//! A scan's cost is proportional to its result, however much is buffered. It walks an index of the
//! buffered values that leaves out deletions. It also remembers runs of stored rows that the buffer
//! hides, and skips them the next time. So a loop that deletes the first row and scans again takes
//! linear time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};

use bytes::Bytes;
use parking_lot::Mutex;

use super::Snapshot;
use super::cursor::ScanCursor;
use crate::error::ClientError;
use crate::kv::{MAX_SCAN_PAGE, Pair, after};

/// What a transaction does to one key.
#[derive(Default)]
pub(super) struct Entry {
    /// The value that the transaction reads for the key. `None` means the snapshot's value.
    pub(super) value: Option<Option<Bytes>>,
    /// Whether that value is written. Otherwise the key is only locked.
    pub(super) is_written: bool,
    /// Whether the commit has yet to check that the key had no value.
    pub(super) must_be_new: bool,
}

#[derive(Default)]
pub(super) struct Buffer {
    entries: BTreeMap<Bytes, Entry>,
    /// The keys whose entry has a value, and not a deletion.
    present: BTreeSet<Bytes>,
    /// The first and the last key of runs of stored rows that entries hide. Runs do not overlap, and
    /// each begins at an entry. They stay true, because the snapshot is fixed and no entry is removed.
    hidden: Mutex<BTreeMap<Bytes, Bytes>>,
}

impl Buffer {
    /// The buffered value of a key, or `None` if reads use the snapshot.
    pub(super) fn value(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        self.entries.get(key)?.value.as_ref()
    }

    /// A key's entry. A new one only locks the key.
    pub(super) fn entry(&mut self, key: Bytes) -> &mut Entry {
        self.entries.entry(key).or_default()
    }

    /// Sets what reads of a key return.
    pub(super) fn set(&mut self, key: Bytes, value: Option<Bytes>) -> &mut Entry {
        if value.is_some() {
            self.present.insert(key.clone());
        } else {
            self.present.remove(&key);
        }
        let entry = self.entry(key);
        entry.value = Some(value);
        entry
    }

    pub(super) fn into_entries(self) -> BTreeMap<Bytes, Entry> {
        self.entries
    }

    /// A scan of the snapshot with the buffer on top. All calls must name the same snapshot.
    pub(super) async fn scan(
        &self,
        snapshot: &Snapshot,
        mut scan: ScanCursor,
        limit: u32,
    ) -> Result<Vec<Pair>, ClientError> {
        let reverse = scan.reverse;
        let own = self.first_pairs(&scan, limit as usize);
        // If the buffered pairs already fill the result, stored rows beyond them are not needed.
        if let Some((last, _)) = own.last().filter(|_| own.len() == limit as usize) {
            scan.end = if reverse { last.clone() } else { after(last) };
        }
        let mut pairs = self.visible_rows(snapshot, scan, limit).await?;
        if !own.is_empty() {
            pairs.extend(own);
            pairs.sort_by(|a, b| if reverse { b.0.cmp(&a.0) } else { a.0.cmp(&b.0) });
        }
        pairs.truncate(limit as usize);
        Ok(pairs)
    }

    /// The first buffered pairs of a scan, in its order.
    fn first_pairs(&self, scan: &ScanCursor, limit: usize) -> Vec<Pair> {
        let ScanCursor { cursor, end, .. } = scan;
        let pair = |key: &Bytes| Some((key.clone(), self.value(key)?.clone()?));
        if scan.reverse {
            let top = if cursor.is_empty() { Unbounded } else { Excluded(cursor) };
            let keys = self.present.range::<Bytes, _>((Unbounded, top)).rev();
            keys.take_while(|key| *key >= end).take(limit).filter_map(pair).collect()
        } else {
            let keys = self.present.range::<Bytes, _>((Included(cursor), Unbounded));
            keys.take_while(|key| end.is_empty() || *key < end)
                .take(limit)
                .filter_map(pair)
                .collect()
        }
    }

    /// The first stored rows of a scan that no entry hides: at least `limit`, unless the range ends.
    async fn visible_rows(
        &self,
        snapshot: &Snapshot,
        mut scan: ScanCursor,
        limit: u32,
    ) -> Result<Vec<Pair>, ClientError> {
        let (mut visible, mut wanted) = (Vec::new(), limit);
        // The lowest and the highest of the hidden rows since the last visible one.
        let mut run: Option<(Bytes, Bytes)> = None;
        loop {
            let rows = snapshot.scan_with(&mut scan, wanted).await?;
            let is_last = rows.len() < wanted as usize;
            for (key, value) in rows {
                if self.value(&key).is_none() {
                    if let Some(run) = run.take() {
                        self.record_hidden(run);
                    }
                    visible.push((key, value));
                } else {
                    let (low, high) = run.unwrap_or_else(|| (key.clone(), key.clone()));
                    run = Some((low.min(key.clone()), high.max(key)));
                }
            }
            run = run.map(|run| self.record_hidden(run));
            if is_last || visible.len() >= limit as usize {
                return Ok(visible);
            }
            if let Some((low, high)) = &run {
                scan.pass_key(if scan.reverse { low } else { high });
            }
            // Doubling crosses a long run that is not known yet in few requests.
            let missing = limit - visible.len() as u32;
            wanted = wanted.saturating_mul(2).min(MAX_SCAN_PAGE).max(missing);
        }
    }

    /// Records a run of hidden rows. Returns it, merged with the known runs that it overlaps.
    fn record_hidden(&self, (mut low, mut high): (Bytes, Bytes)) -> (Bytes, Bytes) {
        let mut hidden = self.hidden.lock();
        while let Some((first, last)) = hidden.range::<Bytes, _>(..=&high).next_back()
            && *last >= low
        {
            let (first, last) = (first.clone(), last.clone());
            hidden.remove(&first);
            (low, high) = (low.min(first), high.max(last));
        }
        hidden.insert(low.clone(), high.clone());
        (low, high)
    }
}
