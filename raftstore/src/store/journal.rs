//! The admin journal: changes of region metadata that a store has acted on, but that its key-value
//! engine may still lose.
//!
//! The key-value engine has no WAL, so a crash undoes its newest writes. Data is restored from the
//! Raft log. But the store acts on a split, a membership change, an installed snapshot or a removed
//! peer: new peers vote, messages are acknowledged, and logs are deleted. A crash must not undo
//! those, so each has a [`JournalRecord`] in the log engine, which is synced before anything acts
//! on it. That costs the fsync of one small record, instead of a flush of the key-value engine.
//!
//! After a crash, the key-value engine holds the state after some prefix of its writes, and perhaps
//! files that were ingested later. [`crate::store::recovery`] redoes, in order, the records that
//! this state lacks. A record is dropped once a flush has made its change durable.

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
/// Like [`INSTALLING`], for a region with witnesses. It is a separate kind, so that a release
/// without witnesses refuses it.
const INSTALLING_WITH_WITNESSES: u8 = 3;

/// The number of records at which a flush is forced.
pub const MAX_JOURNAL_RECORDS: u64 = 1 << 10;

/// One change to the metadata of a store's regions.
#[derive(Clone, Debug, PartialEq)]
pub enum JournalRecord {
    /// The region's metadata changed with this entry. It is committed, and both it and the entries
    /// that lead to it are in the log.
    Committed { region: RegionId, index: LogIndex },
    /// A snapshot replaces the region's data. Its files are kept until the record is dropped.
    Installing {
        region: Region,
        applied: Applied,
        files: String,
        /// The region's deduplication table, as the snapshot's message carried it.
        dedup: Bytes,
    },
    /// The region's peer left the store.
    Removed {
        /// The region with the range that the peer held.
        region: Region,
        peer: PeerId,
        /// The region as the tombstone records it.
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

/// The store's journal. The apply workers and the installer append to it, and the flusher truncates
/// it.
pub struct Journal {
    log: LogEngine,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// The number of the next record.
    next: u64,
    /// The number of the first record that has not been dropped.
    first: u64,
    /// The records that are not written yet, or whose changes to the key-value engine are
    /// incomplete. No flush can cover them.
    open: BTreeSet<u64>,
    /// The files of installed snapshots, each with the number of its record.
    files: Vec<(u64, ReceivedSnapshot)>,
}

/// A record whose change to the key-value engine has yet to be made.
#[must_use]
pub struct Intent(u64);

impl Journal {
    /// Opens the journal, and returns it with its stored records.
    ///
    /// # Errors
    /// If the disk fails, or a record cannot be read.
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

    /// Durably records changes that have already been written to the key-value engine.
    pub fn write(&self, records: &[JournalRecord]) -> Result<(), StoreError> {
        let numbers = {
            let mut inner = self.inner.lock();
            let first = inner.next;
            inner.next += records.len() as u64;
            let numbers = first..inner.next;
            // Mark the records as open, so that they are not dropped before they are written.
            inner.open.extend(numbers.clone());
            numbers
        };
        self.write_from(numbers.start, records)?;
        self.inner.lock().open.retain(|number| !numbers.contains(number));
        Ok(())
    }

    /// Durably records a change that is about to be made to the key-value engine.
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

    /// Records that an intended change is in the key-value engine. If it came from files, they are
    /// kept until it is durable.
    pub fn done(&self, intent: Intent, files: Option<ReceivedSnapshot>) {
        let mut inner = self.inner.lock();
        inner.open.remove(&intent.0);
        let Some(files) = files else { return };
        if bug!(DropSnapshotFilesBeforeFlush) {
            files.discard();
        }
        inner.files.push((intent.0, files));
    }

    /// The number below which all records would be made durable by a flush that began now.
    pub fn covered(&self) -> u64 {
        let inner = self.inner.lock();
        inner.open.first().copied().unwrap_or(inner.next)
    }

    /// How many records are waiting for a flush, and whether any files are.
    pub fn waiting(&self) -> (u64, bool) {
        let inner = self.inner.lock();
        (inner.next - inner.first, !inner.files.is_empty())
    }

    /// Drops the records below `covered`, and deletes their files.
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
        // The files are deleted with the record that needs them.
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
