//! The admin journal: changes of region metadata that a store has acted on, and its key-value
//! engine may still lose.
//!
//! The key-value engine has no WAL, so a crash takes its newest writes back. What was data comes
//! back from the Raft log. But a split, a change of members, an installed snapshot and a removed
//! peer are acted on: new peers vote, messages are acknowledged, logs are dropped. A crash must not
//! take those back, so each has a [`JournalRecord`] in the log engine, which is synced before anybody acts.
//! That costs the fsync of one small record, and no flush of the key-value engine.
//!
//! After a crash the key-value engine holds the state after some prefix of its writes, and perhaps
//! files that were ingested later. [`crate::store::recovery`] carries out again, in their order,
//! the records that are not in that state. A record is dropped when a flush has made durable what
//! it speaks of.

use std::collections::BTreeSet;

use bytes::{Buf, BufMut, Bytes};
use esker_engine::{LogBatch, LogEngine};
use esker_model::{Region, RegionId};
use esker_mutants::bug;
use esker_raft::{LogIndex, PeerId, Term};
use esker_rpc::proto::metapb;
use parking_lot::Mutex;
use prost::Message as _;

use crate::error::StoreError;
use crate::snapshot::ReceivedSnapshot;
use crate::state::Applied;

const FORMAT: u8 = 1;
const COMMITTED: u8 = 0;
const INSTALLING: u8 = 1;
const REMOVED: u8 = 2;
/// The same as [`INSTALLING`], of a region with witnesses, which a release that does not know them must not
/// carry out.
const INSTALLING_WITH_WITNESSES: u8 = 3;

/// Records that may wait for a flush before one is asked for.
pub const MAX_JOURNAL_RECORDS: u64 = 1 << 10;

/// What happened to the metadata of a store's regions.
#[derive(Clone, Debug, PartialEq)]
pub enum JournalRecord {
    /// The region's metadata changed with this entry, which is committed and in the log. What leads
    /// there is in the log, too.
    Committed { region: RegionId, index: LogIndex },
    /// A snapshot takes the place of the region's data. Its files stay until the record is dropped.
    Installing {
        region: Region,
        applied: Applied,
        files: String,
        /// The region's deduplication table, as the snapshot's message carried it.
        dedup: Bytes,
    },
    /// The region's peer left the store.
    Removed {
        /// The range that the peer had.
        region: Region,
        peer: PeerId,
        /// The region as the tombstone has it.
        tombstone: Region,
        applied: Applied,
    },
}

impl JournalRecord {
    pub fn region(&self) -> RegionId {
        match self {
            JournalRecord::Committed { region, .. } => *region,
            JournalRecord::Installing { region, .. } | JournalRecord::Removed { region, .. } => {
                region.id
            }
        }
    }

    fn encode(&self) -> Vec<u8> {
        fn put(out: &mut Vec<u8>, part: &[u8]) {
            out.put_u32(u32::try_from(part.len()).expect("a part of a record is short"));
            out.put_slice(part);
        }
        let put_region = |out: &mut Vec<u8>, region: &Region| {
            put(out, &metapb::Region::from(region).encode_to_vec());
        };
        let mut out = vec![FORMAT];
        match self {
            JournalRecord::Committed { region, index } => {
                out.put_u8(COMMITTED);
                out.put_u64(region.0);
                out.put_u64(index.0);
            }
            JournalRecord::Installing { region, applied, files, dedup } => {
                let has_witnesses = region.peers.iter().any(|peer| peer.witness);
                out.put_u8(if has_witnesses { INSTALLING_WITH_WITNESSES } else { INSTALLING });
                put_region(&mut out, region);
                out.put_u64(applied.index.0);
                out.put_u64(applied.term.0);
                put(&mut out, files.as_bytes());
                put(&mut out, dedup);
            }
            JournalRecord::Removed { region, peer, tombstone, applied } => {
                out.put_u8(REMOVED);
                put_region(&mut out, region);
                out.put_u64(peer.0);
                put_region(&mut out, tombstone);
                out.put_u64(applied.index.0);
                out.put_u64(applied.term.0);
            }
        }
        out
    }

    fn decode(number: u64, mut stored: Bytes) -> Result<JournalRecord, StoreError> {
        let what = || format!("record {number} of the store's journal");
        let corrupt = |why: String| StoreError::Corrupt { what: what(), why };
        let short = |_| corrupt("it is truncated".into());
        let format = stored.try_get_u8().map_err(short)?;
        if format != FORMAT {
            let (found, known) = (format.into(), FORMAT.into());
            return Err(StoreError::Format { what: what(), found, known });
        }
        fn part(stored: &mut Bytes) -> Option<Bytes> {
            let length = stored.try_get_u32().ok()? as usize;
            (stored.len() >= length).then(|| stored.split_to(length))
        }
        let bytes =
            |stored: &mut Bytes| part(stored).ok_or_else(|| corrupt("it is truncated".into()));
        let region = |stored: &mut Bytes| {
            let region =
                metapb::Region::decode(bytes(stored)?).map_err(|e| corrupt(e.to_string()))?;
            Region::try_from(region).map_err(|e| corrupt(e.to_string()))
        };
        let applied = |stored: &mut Bytes| {
            let index = LogIndex(stored.try_get_u64().map_err(short)?);
            Ok::<_, StoreError>(Applied { index, term: Term(stored.try_get_u64().map_err(short)?) })
        };
        let record = match stored.try_get_u8().map_err(short)? {
            COMMITTED => JournalRecord::Committed {
                region: RegionId(stored.try_get_u64().map_err(short)?),
                index: LogIndex(stored.try_get_u64().map_err(short)?),
            },
            INSTALLING | INSTALLING_WITH_WITNESSES => JournalRecord::Installing {
                region: region(&mut stored)?,
                applied: applied(&mut stored)?,
                files: String::from_utf8(bytes(&mut stored)?.into())
                    .map_err(|e| corrupt(e.to_string()))?,
                dedup: bytes(&mut stored)?,
            },
            REMOVED => JournalRecord::Removed {
                region: region(&mut stored)?,
                peer: PeerId(stored.try_get_u64().map_err(short)?),
                tombstone: region(&mut stored)?,
                applied: applied(&mut stored)?,
            },
            unknown => return Err(corrupt(format!("its kind {unknown} is unknown"))),
        };
        Ok(record)
    }
}

/// The store's journal. The apply workers and the installer write it, the flusher shortens it.
pub struct Journal {
    log: LogEngine,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// The number of the next record.
    next: u64,
    /// The first record that was not dropped.
    first: u64,
    /// Records that are not written yet, or whose changes of the key-value engine are not all made
    /// yet. No flush makes them durable.
    open: BTreeSet<u64>,
    /// Files of installed snapshots, by the record of the installation.
    files: Vec<(u64, ReceivedSnapshot)>,
}

/// A record whose change of the key-value engine is yet to be made.
#[must_use]
pub struct Intent(u64);

impl Journal {
    /// The journal as it is on the disk, with what it holds.
    ///
    /// # Errors
    /// When the disk fails, or a record cannot be read.
    pub fn open(log: LogEngine) -> Result<(Journal, Vec<JournalRecord>), StoreError> {
        let mut stored = Vec::new();
        log.journal_records(|number, record| {
            stored.push((number, Bytes::copy_from_slice(record)))
        })?;
        let first = stored.first().map_or(0, |(number, _)| *number);
        let next = stored.last().map_or(0, |(number, _)| number + 1);
        let records = stored
            .into_iter()
            .map(|(number, record)| JournalRecord::decode(number, record))
            .collect::<Result<_, _>>()?;
        let inner = Mutex::new(Inner { next, first, ..Inner::default() });
        Ok((Journal { log, inner }, records))
    }

    fn write_from(&self, first: u64, records: &[JournalRecord]) -> Result<(), StoreError> {
        let mut batch = LogBatch::new();
        for (number, record) in (first..).zip(records) {
            if bug!(SkipAdminJournal) && matches!(record, JournalRecord::Committed { .. }) {
                continue;
            }
            if bug!(SkipInstallJournal) && matches!(record, JournalRecord::Installing { .. }) {
                continue;
            }
            batch.put_journal_record(number, &record.encode());
        }
        Ok(self.log.write(&batch)?)
    }

    /// Records what was written to the key-value engine before this call, durably.
    pub fn write(&self, records: &[JournalRecord]) -> Result<(), StoreError> {
        let numbers = {
            let mut inner = self.inner.lock();
            let first = inner.next;
            inner.next += records.len() as u64;
            let numbers = first..inner.next;
            // A record that is yet to be written must not be dropped before.
            inner.open.extend(numbers.clone());
            numbers
        };
        self.write_from(numbers.start, records)?;
        self.inner.lock().open.retain(|number| !numbers.contains(number));
        Ok(())
    }

    /// Records durably what is about to be done to the key-value engine.
    pub fn intend(&self, record: JournalRecord) -> Result<Intent, StoreError> {
        let number = {
            let mut inner = self.inner.lock();
            let number = inner.next;
            inner.next += 1;
            inner.open.insert(number);
            number
        };
        self.write_from(number, &[record])?;
        Ok(Intent(number))
    }

    /// What was intended is in the key-value engine. If it came from files, these are needed until it is
    /// durable.
    pub fn done(&self, intent: Intent, files: Option<ReceivedSnapshot>) {
        let mut inner = self.inner.lock();
        inner.open.remove(&intent.0);
        let Some(files) = files else { return };
        if bug!(DropSnapshotFilesBeforeFlush) {
            files.discard();
        }
        inner.files.push((intent.0, files));
    }

    /// The records below this number speak of what a flush that begins now makes durable.
    pub fn covered(&self) -> u64 {
        let inner = self.inner.lock();
        inner.open.first().copied().unwrap_or(inner.next)
    }

    /// How many records wait for a flush, and whether files wait with them.
    pub fn waiting(&self) -> (u64, bool) {
        let inner = self.inner.lock();
        (inner.next - inner.first, !inner.files.is_empty())
    }

    /// Drops the records below a number, and the files that they needed.
    pub fn forget(&self, covered: u64) -> Result<(), StoreError> {
        let (first, files) = {
            let mut inner = self.inner.lock();
            let first = inner.first.min(covered);
            inner.first = inner.first.max(covered);
            let (gone, left): (Vec<_>, Vec<_>) = std::mem::take(&mut inner.files)
                .into_iter()
                .partition(|(number, _)| *number < covered);
            inner.files = left;
            (first, gone)
        };
        self.log.delete_journal_records(first, covered)?;
        if bug!(LeakSnapshotFiles) {
            return Ok(());
        }
        for (_, files) in files {
            files.discard();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use esker_engine::{EngineOptions, MemoryEnv};
    use esker_model::KeyRange;

    use super::*;

    fn journal() -> (LogEngine, Journal) {
        let options = EngineOptions::in_memory(MemoryEnv::new());
        let log = LogEngine::open(Path::new("/log"), &options).unwrap();
        let (journal, records) = Journal::open(log.clone()).unwrap();
        assert!(records.is_empty());
        (log, journal)
    }

    fn no_files() -> ReceivedSnapshot {
        ReceivedSnapshot::from_record(Path::new("/snap"), "7:").unwrap()
    }

    fn committed(index: u64) -> JournalRecord {
        JournalRecord::Committed { region: RegionId(7), index: LogIndex(index) }
    }

    #[test]
    fn a_flush_does_not_cover_an_open_intent() {
        let (log, journal) = journal();
        journal.write(&[committed(6)]).unwrap();
        let intent = journal.intend(committed(7)).unwrap();
        journal.write(&[committed(8)]).unwrap();
        let covered = journal.covered();
        journal.done(intent, Some(no_files()));
        journal.forget(covered).unwrap();
        let (again, left) = Journal::open(log.clone()).unwrap();
        assert_eq!(left, [committed(7), committed(8)]);
        assert_eq!(again.waiting().0, 2);
        // The files go with the record that needs them.
        assert!(journal.waiting().1);
        journal.forget(journal.covered()).unwrap();
        assert_eq!(journal.waiting(), (0, false));
        assert!(Journal::open(log).unwrap().1.is_empty());
    }

    fn region(id: u64) -> Region {
        let range = KeyRange::new(Bytes::new(), Some(Bytes::from_static(b"m"))).unwrap();
        Region { range, ..Region::uninitialized(RegionId(id)) }
    }

    #[test]
    fn records_round_trip_and_truncated_or_unknown_ones_are_refused() {
        let applied = Applied { index: LogIndex(9), term: Term(7) };
        let peers = vec![esker_model::Peer::witness(PeerId(3), esker_model::StoreId(1))];
        let records = [
            JournalRecord::Committed { region: RegionId(7), index: LogIndex(12) },
            JournalRecord::Installing {
                region: region(7),
                applied,
                files: "7-from-2-0:0,2".into(),
                dedup: Bytes::from_static(b"remembered"),
            },
            JournalRecord::Installing {
                region: Region { peers, ..region(7) },
                applied,
                files: "7-from-2-0:".into(),
                dedup: Bytes::new(),
            },
            JournalRecord::Removed {
                region: region(7),
                peer: PeerId(3),
                tombstone: region(7),
                applied,
            },
        ];
        for record in records {
            let stored = Bytes::from(record.encode());
            assert_eq!(JournalRecord::decode(1, stored.clone()).unwrap(), record);
            for length in 0..stored.len() {
                let refusal =
                    JournalRecord::decode(1, stored.slice(..length)).unwrap_err().to_string();
                assert!(refusal.contains("record 1 of the store's journal"), "{refusal}");
            }
            let mut other = stored.to_vec();
            other[0] = 9;
            let error = JournalRecord::decode(1, other.into()).unwrap_err().to_string();
            assert!(error.contains("format 9"), "{error}");
        }
    }
}
