//! A region's deduplication table: the tagged commands that it has applied. It ensures that each
//! takes effect once, however often it appears in the log.
//!
//! A client that does not learn the outcome of a write sends it again. Both attempts may be
//! applied, and the first may be applied long after the second, and after later writes by the same
//! or other clients. An old value would then overwrite a newer, acknowledged one. So all attempts
//! of one write carry the same *tag*: the client's id, the write's sequence number, and a
//! *horizon*. The horizon is an index that the region had applied before the first attempt was
//! sent, so the write cannot be in the log at or before it. When an entry is applied, each of its
//! tagged commands is
//!
//! - a **duplicate**, if the table has its client and sequence. It changes nothing, and gets the
//!   response of the original;
//! - **forgotten**, if the table has dropped some entry after the command's horizon. It may or may
//!   not have been applied before, so it changes nothing and is refused;
//! - otherwise **new**: every command applied since its horizon is known, and it is not among them.
//!
//! The verdict "new" is exact, and relies on no clock. The table's size determines only how often a
//! command is refused as forgotten. The table is bounded by count, and by age according to the
//! clock readings in the entries.
//!
//! The table is a function of the log and of two constants, so every replica reaches the same
//! verdict. It is written in the same batch as the entry's effects and the applied index, is
//! restored with them, and is included in snapshots. A region created by a split starts with an
//! empty table, because its log starts afresh and its parent's indexes mean nothing in it.
//!
//! In the `kv` engine, column family `meta`:
//!
//! ```text
//! 'd' region 0      → format, everything up to this index may be forgotten
//! 'd' region index  → format, clock reading, the tagged commands that this entry applied
//! ```

mod commands;
mod entries;

use bytes::{Buf, BufMut, Bytes};
use esker_engine::{Cf, KvBatch, KvEngine, KvSnapshot};
use esker_model::{Region, RegionId};
use esker_raft::LogIndex;
use esker_rpc::convert;
use esker_rpc::proto::esker::command::{RegionSnapshot as SnapshotData, RememberedEntry};
use prost::Message as _;

use self::commands::{CommandId, Commands};
use self::entries::{Entries, Entry};
use crate::command::TaggedCommand;
use crate::config::DEDUP_TTL_SECONDS;
use crate::error::{RequestError, StoreError};
use crate::message::WriteTag;

const PREFIX: u8 = b'd';
const FORMAT: u8 = 1;
const KEY_BYTES: usize = 17;
/// The stored size of one command: a client id and a sequence number.
const COMMAND_BYTES: usize = 16;

/// The format of the data in a snapshot message.
const SNAPSHOT_FORMAT: u32 = 1;
/// The format of the data in a snapshot message for a witness.
const WITNESS_SNAPSHOT_FORMAT: u32 = 2;

/// The classification of a tagged command by the region that applies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    New,
    Duplicate,
    Forgotten,
}

/// Counts a write that the region refuses as forgotten at this applied index, and returns its
/// error.
pub(crate) fn refusal(region: RegionId, applied: LogIndex) -> RequestError {
    metrics::counter!("esker_apply_forgotten_writes_total").increment(1);
    RequestError::Forgotten { region, applied }
}

/// The tagged commands that the entry being applied has added to a table.
#[derive(Debug, Default)]
pub(crate) struct Added(Vec<CommandId>);

/// A region's deduplication table as of its applied index.
#[derive(Clone, Debug, Default)]
pub(crate) struct DedupTable {
    /// Commands applied at or before this index may have been forgotten. All later ones are known.
    forgotten: LogIndex,
    entries: Entries,
    /// The commands of the entries in `entries`.
    known: Commands,
}

esker_raft::impl_prefetch!(DedupTable: entries, known);

/// How much a full list in a table grows by. Doubling long lists would waste too much of the cache.
fn spare_capacity(len: usize) -> usize {
    (len / 4).max(len.clamp(1, 8))
}

fn key(region: RegionId, index: LogIndex) -> [u8; KEY_BYTES] {
    let mut key = [PREFIX; KEY_BYTES];
    key[1..9].copy_from_slice(&region.0.to_be_bytes());
    key[9..].copy_from_slice(&index.0.to_be_bytes());
    key
}

/// The exclusive upper bound of a region's keys.
fn end(region: RegionId) -> [u8; KEY_BYTES] {
    let mut end = key(region, LogIndex(u64::MAX));
    // No entry has the highest index, because logs never grow that long.
    end[KEY_BYTES - 1] = 0xff;
    end
}

/// The key range of a region's deduplication table in the column family `meta`. Its records are
/// identical on all replicas that have applied the same entries.
pub(crate) fn bounds(region: RegionId) -> ([u8; KEY_BYTES], [u8; KEY_BYTES]) {
    (key(region, LogIndex(0)), end(region))
}

fn corrupt(region: RegionId, why: impl ToString) -> StoreError {
    StoreError::Corrupt {
        what: format!("the deduplication table of region {region}"),
        why: why.to_string(),
    }
}

/// Whether these bytes are a valid list of an entry's commands, which is never empty.
fn are_commands(stored: &[u8]) -> bool {
    !stored.is_empty() && stored.len().is_multiple_of(COMMAND_BYTES)
}

/// Passes each stored entry of a region to `visit`, with its commands. Returns the index up to
/// which entries have been forgotten.
fn read(
    kv: &KvSnapshot,
    region: RegionId,
    mut visit: impl FnMut(Entry, &[u8]),
) -> Result<LogIndex, StoreError> {
    let mut forgotten = LogIndex(0);
    if let Some(stored) = kv.get(Cf::Meta, &key(region, LogIndex(0)))? {
        let mut stored = &stored[..];
        let format = stored.try_get_u8().map_err(|e| corrupt(region, e))?;
        check_format(region, format)?;
        forgotten = LogIndex(stored.try_get_u64().map_err(|e| corrupt(region, e))?);
    }
    // Start after the forgotten entries, so that the iterator need not skip their deletion markers.
    let mut iter = kv.iter(Cf::Meta, &key(region, forgotten.next()), Some(&end(region)));
    iter.seek_to_first();
    while iter.valid()? {
        let index = iter.key().get(9..).and_then(|index| index.try_into().ok());
        let index = index.ok_or_else(|| corrupt(region, "a key of it is malformed"))?;
        let mut stored = iter.value();
        let format = stored.try_get_u8().map_err(|e| corrupt(region, e))?;
        check_format(region, format)?;
        let at_s = stored.try_get_u64().map_err(|e| corrupt(region, e))?;
        if !are_commands(stored) {
            return Err(corrupt(region, "a record of it is truncated"));
        }
        let index = LogIndex(u64::from_be_bytes(index));
        visit(Entry { index, at_s, commands: stored.len() / COMMAND_BYTES }, stored);
        iter.next();
    }
    Ok(forgotten)
}

impl DedupTable {
    /// The region's deduplication table as of this view of the engine.
    pub(crate) fn load(kv: &KvSnapshot, region: RegionId) -> Result<Self, StoreError> {
        let (mut entries, mut known) = (Entries::default(), Commands::default());
        let forgotten = read(kv, region, |entry, mut stored| {
            entries.push(entry);
            while stored.has_remaining() {
                known.push((stored.get_u64(), stored.get_u64()));
            }
        })?;
        Ok(DedupTable { forgotten, entries, known })
    }

    /// The table's approximate size in memory.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + self.entries.bytes() + self.known.bytes()
    }

    /// The lowest horizon that a new command can have, in this or any later entry.
    pub(crate) fn min_horizon(&self) -> LogIndex {
        self.forgotten
    }

    /// Whether a command with this tag is [`Verdict::Forgotten`]. If so, it cannot be new in any
    /// later entry either.
    pub(crate) fn has_forgotten(&self, tag: &WriteTag) -> bool {
        tag.horizon < self.forgotten && !self.known.contains((tag.client, tag.sequence))
    }

    /// The verdict on a tagged command in the entry at `index`, which is the next to be applied.
    ///
    /// A horizon normally precedes the entry. The exception is a region that permanently lost its
    /// majority, whose client saw an index of the lost log. Such a horizon says nothing about the
    /// surviving log, so the command is refused.
    pub(crate) fn judge(&self, index: LogIndex, tagged: &TaggedCommand) -> Verdict {
        if self.known.contains((tagged.client, tagged.sequence)) {
            Verdict::Duplicate
        } else if tagged.horizon < self.forgotten.0 || tagged.horizon >= index.0 {
            Verdict::Forgotten
        } else {
            Verdict::New
        }
    }

    /// Records that the current entry has applied this command.
    pub(crate) fn add(&mut self, tagged: &TaggedCommand, added: &mut Added) {
        self.known.push((tagged.client, tagged.sequence));
        added.0.push((tagged.client, tagged.sequence));
    }

    /// Writes the commands that the entry at `index` added, and evicts entries that are too old or
    /// exceed `limit`.
    pub(crate) fn finish(
        &mut self,
        batch: &mut KvBatch,
        region: RegionId,
        (index, at_s): (LogIndex, u64),
        added: &mut Added,
        limit: usize,
    ) {
        if added.0.is_empty() {
            return;
        }
        // Leaders' clocks differ, so keep the table's time monotonic.
        let at_s = self.entries.last().map_or(at_s, |last| last.at_s.max(at_s));
        self.entries.push(Entry { index, at_s, commands: added.0.len() });
        let mut stored = Vec::with_capacity(9 + added.0.len() * COMMAND_BYTES);
        stored.put_u8(FORMAT);
        stored.put_u64(at_s);
        for (client, sequence) in added.0.drain(..) {
            stored.put_u64(client);
            stored.put_u64(sequence);
        }
        batch.put(Cf::Meta, &key(region, index), &stored);
        let oldest = at_s.saturating_sub(DEDUP_TTL_SECONDS);
        let before = self.forgotten;
        while let Some(first) =
            self.entries.pop_front_if(|first| first.at_s < oldest || self.known.len() > limit)
        {
            self.known.remove_oldest(first.commands);
            batch.delete(Cf::Meta, &key(region, first.index));
            self.forgotten = first.index;
        }
        if self.forgotten != before {
            put_forgotten(batch, region, self.forgotten);
        }
    }

    /// Whether [`DedupTable::finish`] would evict only a few entries for the next entry.
    pub(crate) fn forgets_little(&self, at_s: u64, limit: usize) -> bool {
        const MAX_INLINE_EVICTIONS: usize = 64;
        let oldest = at_s.saturating_sub(DEDUP_TTL_SECONDS);
        let mut expired = self.entries.iter().take_while(|entry| entry.at_s < oldest);
        self.known.len() <= limit && expired.nth(MAX_INLINE_EVICTIONS).is_none()
    }
}

/// The data for a snapshot message: the region and its table, as of this view of the engine.
pub(crate) fn snapshot_data(kv: &KvSnapshot, region: &Region) -> Result<SnapshotData, StoreError> {
    let mut remembered = Vec::new();
    let forgotten = read(kv, region.id, |Entry { index, at_s, .. }, commands| {
        let commands = Bytes::copy_from_slice(commands);
        remembered.push(RememberedEntry { index: index.0, at_s, commands });
    })?;
    Ok(SnapshotData { forgotten: forgotten.0, remembered, ..empty_snapshot(region) })
}

fn put_forgotten(batch: &mut KvBatch, region: RegionId, forgotten: LogIndex) {
    let mut stored = vec![FORMAT];
    stored.put_u64(forgotten.0);
    batch.put(Cf::Meta, &key(region, LogIndex(0)), &stored);
}

fn check_format(region: RegionId, found: u8) -> Result<(), StoreError> {
    if found == FORMAT {
        return Ok(());
    }
    Err(StoreError::Format {
        what: format!("the deduplication table of region {region}"),
        found: found.into(),
        known: FORMAT.into(),
    })
}

/// Deletes the deduplication table of a region that leaves this store.
pub(crate) fn delete(batch: &mut KvBatch, region: RegionId) {
    batch.delete_range(Cf::Meta, &key(region, LogIndex(0)), Some(&end(region)));
}

/// Deletes a region's table unless it is empty, as a new region's is. The region must have no
/// unwritten changes.
pub(crate) fn delete_if_any(
    kv: &KvEngine,
    batch: &mut KvBatch,
    region: RegionId,
) -> Result<(), StoreError> {
    let mut iter = kv.snapshot().iter(Cf::Meta, &key(region, LogIndex(0)), Some(&end(region)));
    iter.seek_to_first();
    if iter.valid()? {
        delete(batch, region);
    }
    Ok(())
}

/// The data for a snapshot message of a region whose table is empty.
pub(crate) fn empty_snapshot(region: &Region) -> SnapshotData {
    SnapshotData { format: SNAPSHOT_FORMAT, region: Some(region.into()), ..Default::default() }
}

/// The data for a snapshot message to a witness: the region as of the entry `shaped`. A witness
/// applies no writes, so it needs no table.
pub(crate) fn witness_snapshot(region: &Region, shaped: LogIndex) -> SnapshotData {
    SnapshotData { format: WITNESS_SNAPSHOT_FORMAT, shaped: shaped.0, ..empty_snapshot(region) }
}

/// Decodes and validates the data of a snapshot message: the region, and its deduplication table.
pub(crate) fn decode_snapshot(data: Bytes) -> Result<(Region, SnapshotData), String> {
    let mut data = SnapshotData::decode(data).map_err(|e| e.to_string())?;
    let expected = if data.shaped == 0 { SNAPSHOT_FORMAT } else { WITNESS_SNAPSHOT_FORMAT };
    if data.format != expected {
        return Err(format!("it has format {}, not {expected}", data.format));
    }
    if data.shaped != 0 && (data.forgotten, data.remembered.len()) != (0, 0) {
        return Err("it is for a witness, and has a deduplication table".into());
    }
    let region = convert::region(data.region.take()).map_err(|e| e.to_string())?;
    let mut last = data.forgotten;
    for entry in &data.remembered {
        if entry.index <= last || !are_commands(&entry.commands) {
            return Err("its deduplication table is malformed".into());
        }
        last = entry.index;
    }
    Ok((region, data))
}

/// Replaces a region's deduplication table by the one from a snapshot.
pub(crate) fn replace(
    kv: &KvEngine,
    batch: &mut KvBatch,
    region: RegionId,
    data: &SnapshotData,
) -> Result<(), StoreError> {
    delete_if_any(kv, batch, region)?;
    if data.forgotten != 0 {
        put_forgotten(batch, region, LogIndex(data.forgotten));
    }
    for entry in &data.remembered {
        let mut stored = Vec::with_capacity(9 + entry.commands.len());
        stored.put_u8(FORMAT);
        stored.put_u64(entry.at_s);
        stored.put_slice(&entry.commands);
        batch.put(Cf::Meta, &key(region, LogIndex(entry.index)), &stored);
    }
    Ok(())
}

/// Stored keys and values.
pub type Records = Vec<(Vec<u8>, Vec<u8>)>;

/// The stored records of a region's deduplication table. They are identical on all replicas that
/// have applied the same entries.
pub fn records(kv: &KvEngine, region: RegionId) -> Result<Records, StoreError> {
    let mut iter = kv.snapshot().iter(Cf::Meta, &key(region, LogIndex(0)), Some(&end(region)));
    iter.seek_to_first();
    let mut found = Vec::new();
    while iter.valid()? {
        found.push((iter.key().to_vec(), iter.value().to_vec()));
        iter.next();
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{MAX_DEDUP_CACHE_BYTES, MAX_DEDUP_WRITES};
    use esker_engine::{EngineOptions, MemoryEnv};

    const REGION: RegionId = RegionId(7);

    fn tagged(sequence: u64, horizon: u64) -> TaggedCommand {
        TaggedCommand { client: 1, sequence, horizon, first: 0, count: 1 }
    }

    fn engine() -> KvEngine {
        let options = EngineOptions::in_memory(MemoryEnv::new());
        KvEngine::open(std::path::Path::new("/kv"), &options).unwrap()
    }

    /// Applies one command in an entry of its own.
    fn apply(of: &mut DedupTable, kv: &KvEngine, index: u64, at_s: u64, limit: usize) {
        let (mut batch, mut added) = (KvBatch::new(), Added::default());
        of.add(&tagged(index, 0), &mut added);
        of.finish(&mut batch, REGION, (LogIndex(index), at_s), &mut added, limit);
        kv.write(&batch).unwrap();
    }

    fn same(a: &DedupTable, b: &DedupTable) -> bool {
        (a.forgotten, a.known.len()) == (b.forgotten, b.known.len())
            && a.entries.iter().eq(b.entries.iter())
            && (0..20)
                .all(|sequence| a.known.contains((1, sequence)) == b.known.contains((1, sequence)))
    }

    #[test]
    fn a_full_table_evicts_and_takes_no_write_behind_the_horizon_for_new() {
        let (kv, mut dedup) = (engine(), DedupTable::default());
        for index in 6..10 {
            apply(&mut dedup, &kv, index, 100, 3);
        }
        let judged = |sequence, horizon| dedup.judge(LogIndex(10), &tagged(sequence, horizon));
        assert_eq!(judged(9, 0), Verdict::Duplicate);
        assert_eq!(judged(7, 0), Verdict::Duplicate);
        assert_eq!(judged(6, 5), Verdict::Forgotten, "it was applied at 6");
        assert_eq!(judged(77, 6), Verdict::New, "it is nowhere up to 6");
        assert_eq!(judged(77, 0), Verdict::Forgotten);
        assert_eq!(
            judged(77, 10),
            Verdict::Forgotten,
            "its horizon is that of a log that was lost"
        );
        assert!(same(&DedupTable::load(&kv.snapshot(), REGION).unwrap(), &dedup));
        assert_eq!(records(&kv, REGION).unwrap().len(), 4, "three entries, and what is forgotten");
    }

    #[test]
    fn writes_expire_by_the_monotonic_clock_in_the_entries() {
        let (kv, mut dedup) = (engine(), DedupTable::default());
        apply(&mut dedup, &kv, 6, 100, 99);
        apply(&mut dedup, &kv, 7, 50, 99);
        apply(&mut dedup, &kv, 8, 100 + DEDUP_TTL_SECONDS, 99);
        assert_eq!(dedup.known.len(), 3, "50 counts as 100: it came after it");
        apply(&mut dedup, &kv, 9, 101 + DEDUP_TTL_SECONDS, 99);
        assert_eq!(dedup.known.len(), 2);
        assert_eq!(dedup.judge(LogIndex(10), &tagged(7, 6)), Verdict::Forgotten);
        assert!(same(&DedupTable::load(&kv.snapshot(), REGION).unwrap(), &dedup));
    }

    #[test]
    fn a_snapshot_carries_all_of_it_and_replaces_what_was_there() {
        let (kv, mut dedup) = (engine(), DedupTable::default());
        for index in 6..10 {
            apply(&mut dedup, &kv, index, 100, 3);
        }
        let region = Region::uninitialized(REGION);
        let data = snapshot_data(&kv.snapshot(), &region).unwrap().encode_to_vec();
        let (found, data) = decode_snapshot(data.into()).unwrap();
        assert_eq!(found, region);
        let (other, mut stale) = (engine(), DedupTable::default());
        for index in 2..5 {
            apply(&mut stale, &other, index, 100, 99);
        }
        let mut batch = KvBatch::new();
        replace(&other, &mut batch, REGION, &data).unwrap();
        other.write(&batch).unwrap();
        assert!(same(&DedupTable::load(&other.snapshot(), REGION).unwrap(), &dedup));
        let mut batch = KvBatch::new();
        delete(&mut batch, REGION);
        other.write(&batch).unwrap();
        assert_eq!(records(&other, REGION).unwrap(), []);
    }

    /// Tables that do not fit in the cache are reloaded constantly, which cuts the write rate to a
    /// quarter.
    #[test]
    fn an_apply_worker_caches_the_tags_of_200_000_writes_a_second_on_many_regions() {
        const WRITES_PER_SECOND: u64 = 200_000;
        let (mut batch, mut added) = (KvBatch::new(), Added::default());
        // Simulate one of `regions` regions for twice the lifetime of a tag. Each entry has one
        // write.
        for (regions, clients) in [(100, 1), (300, 64), (10_000, 20)] {
            let (mut dedup, per_second) = (DedupTable::default(), WRITES_PER_SECOND / regions);
            let mut most_bytes = 0;
            for write in 0..2 * DEDUP_TTL_SECONDS * per_second {
                dedup.add(
                    &TaggedCommand { client: write % clients, ..tagged(write, 0) },
                    &mut added,
                );
                let at = (LogIndex(6 + write), write / per_second);
                dedup.finish(&mut batch, REGION, at, &mut added, MAX_DEDUP_WRITES);
                most_bytes = most_bytes.max(dedup.bytes());
                batch.clear();
            }
            let bytes = most_bytes * regions as usize;
            assert!(bytes <= MAX_DEDUP_CACHE_BYTES, "{regions} regions: {} MiB", bytes >> 20);
        }
    }

    #[test]
    fn an_apply_worker_caches_a_million_tags_even_if_each_has_a_client_of_its_own() {
        let (mut batch, mut added) = (KvBatch::new(), Added::default());
        let mut dedup = DedupTable::default();
        for client in 1..=10_000 {
            dedup.add(&TaggedCommand { client, ..tagged(0, 0) }, &mut added);
            dedup.finish(&mut batch, REGION, (LogIndex(client), 0), &mut added, MAX_DEDUP_WRITES);
            let bytes = (dedup.bytes() << 20) / client as usize;
            assert!(client < 10 || bytes <= MAX_DEDUP_CACHE_BYTES, "{client}: {} MiB", bytes >> 20);
        }
    }

    #[test]
    fn malformed_snapshots_are_refused() {
        let region = Some((&Region::uninitialized(REGION)).into());
        let good = SnapshotData {
            format: SNAPSHOT_FORMAT,
            region,
            forgotten: 5,
            remembered: vec![RememberedEntry { index: 6, at_s: 1, commands: vec![0; 16].into() }],
            shaped: 0,
        };
        let refused = |data: &SnapshotData| decode_snapshot(data.encode_to_vec().into()).is_err();
        assert!(!refused(&good));
        let bare = witness_snapshot(&Region::uninitialized(REGION), LogIndex(7));
        assert!(!refused(&bare));
        assert!(refused(&SnapshotData { format: SNAPSHOT_FORMAT, ..bare.clone() }));
        assert!(refused(&SnapshotData { remembered: good.remembered.clone(), ..bare }));
        assert!(refused(&SnapshotData { format: 9, ..good.clone() }));
        assert!(refused(&SnapshotData { region: None, ..good.clone() }));
        assert!(refused(&SnapshotData { forgotten: 6, ..good.clone() }));
        let mut bad = good;
        bad.remembered[0].commands = vec![0; 15].into();
        assert!(refused(&bad));
    }
}
