//! Garbage collection: the removal of versions that no read at or after the safe point can see.
//!
//! | a key's records at or before the safe point | outcome |
//! |---|---|
//! | the newest put, unless it has expired or a delete or range tombstone is newer | kept |
//! | the newest delete, or the newest put if it has expired | removed after all older records, or an old value would reappear (tikv#8339) |
//! | all others, with their long values | removed |
//! | range tombstones | removed after the whole region has been collected |
//!
//! A region's leader removes them through its log, under the latches of their keys. So replicas
//! stay identical, and no command rewrites a record that was removed.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::{LogIndex, RegionId, Timestamp};
use esker_mutants::bug;
use esker_raftstore::state::bounds;
use esker_raftstore::{Mutation, RegionSnapshot, RequestError};
use esker_rpc::proto::kvrpcpb::{GcRequest, GcResponse};
use futures_util::{StreamExt, stream};
use tokio::time::sleep;

use super::changes::Changes;
use super::key::{self, Key};
use super::key_error::abort;
use super::ranges::Tombstones;
use super::reader::{Reader, Version};
use super::record::{Write, WriteKind};
use super::scheduler::{CommandContext, Needs};
use crate::sweep::{self, LedRegion, ROUND_INTERVAL};
use crate::target::Target;
use crate::{Storage, StorageError};

/// The maximum number of keys in one command, and the approximate maximum size of its entry.
const MAX_KEYS_PER_STEP: usize = 128;
const MAX_COMMAND_BYTES: usize = 256 << 10;

/// The maximum number of records read from one view.
const MAX_RECORDS_PER_STEP: usize = 1 << 14;

/// The maximum number of regions that are collected at once.
const MAX_CONCURRENT_REGIONS: usize = 4;

/// The number of rounds between two checks while the safe point is unchanged. The store may lead
/// other regions by then.
const ROUNDS_BETWEEN_CHECKS: u64 = 10;

/// After a sweep, collection pauses one round for each this many records read, up to a limit. The
/// safe point moves constantly, so a store with much data would otherwise never stop reading it.
const RECORDS_PER_PAUSED_ROUND: u64 = 100_000;
const MAX_PAUSED_ROUNDS: u64 = 600;

/// A store flushes after this many rounds without removals.
const ROUNDS_BEFORE_FLUSH: u32 = 5;

/// The state of a region at its last collection. The region is not read again while this still
/// holds.
#[derive(Clone, Copy)]
struct Collected {
    version: u64,
    /// The region's commit index before the collection.
    index: LogIndex,
    /// The safe point of the collection. `next` is the first safe point at which more can be
    /// removed.
    safe_point: Timestamp,
    next: Timestamp,
}

impl Collected {
    fn holds(&self, led: &LedRegion, safe_point: Timestamp) -> bool {
        let is_unwritten = self.index == led.index && safe_point < self.next;
        self.version == led.target.context.epoch.version
            && (self.safe_point == safe_point || is_unwritten)
    }
}

/// The result of scanning part of a region.
struct Garbage {
    keys: Vec<Key>,
    /// The key at which the scan continues.
    remaining: Option<Bytes>,
    /// The first timestamp above the safe point at which a record was written, or expires.
    next: Timestamp,
    /// The number of records read.
    read: usize,
}

impl Storage {
    /// Collects garbage as placement's safe point advances. Never completes.
    pub(crate) async fn collect_garbage(&self) {
        let (mut known, mut last) = (HashMap::<RegionId, Collected>::new(), Timestamp::ZERO);
        let (mut paused_until, mut next_report) = (0, 0);
        for round in 0..=u64::MAX {
            sleep(ROUND_INTERVAL).await;
            if !self.txn().is_used() {
                continue;
            }
            self.refresh_floor().await;
            let before = self.known_safe_point();
            let Some(safe_point) = self.fetch_safe_point().await else { continue };
            if safe_point < before && round >= next_report {
                // Repeat the report periodically, because a barrier may hold the safe point back.
                next_report = round + ROUNDS_BETWEEN_CHECKS;
                self.report_safe_point(before).await;
            }
            if safe_point == Timestamp::ZERO
                || round < paused_until
                || safe_point == last && round % ROUNDS_BETWEEN_CHECKS != 0
            {
                continue;
            }
            last = safe_point;
            known.retain(|region, _| self.store().delegates().get(*region).is_some());
            let mut due = self.led_regions();
            due.retain(|led| {
                !known.get(&led.target.region).is_some_and(|known| known.holds(led, safe_point))
            });
            let collect = |led: LedRegion| async move {
                let LedRegion { target, index, .. } = led;
                // A failed collection is retried later, by this store or the next leader.
                let (next, read) = self.collect_region(target, safe_point).await.ok()?;
                let version = target.context.epoch.version;
                Some((target.region, Collected { version, index, safe_point, next }, read))
            };
            let collected: Vec<_> = stream::iter(due)
                .map(collect)
                .buffer_unordered(MAX_CONCURRENT_REGIONS)
                .collect()
                .await;
            let mut records = 0;
            for (region, collected, read) in collected.into_iter().flatten() {
                known.insert(region, collected);
                records += read as u64;
            }
            paused_until = round + (records / RECORDS_PER_PAUSED_ROUND).min(MAX_PAUSED_ROUNDS);
        }
    }

    /// Flushes once this store has applied removals, as leader or follower, and no more arrive.
    /// Their space is reclaimed only after a flush, and deletions are too small to fill a memtable.
    pub(crate) async fn flush_after_gc(&self) {
        let (mut last, mut quiet) = (0, None);
        if !self.shared.has_other_threads {
            return;
        }
        loop {
            sleep(ROUND_INTERVAL).await;
            let collections = self.store().delegates().collections();
            quiet = if std::mem::replace(&mut last, collections) == collections {
                quiet.map(|rounds| rounds + 1)
            } else {
                Some(0)
            };
            if quiet.take_if(|rounds| *rounds >= ROUNDS_BEFORE_FLUSH).is_some() {
                let engine = self.store().engine().clone();
                // Ignore errors: the store's own flusher also meets a failing disk, and reports it.
                let _ = self.read_disk(move || engine.persist()).await;
            }
        }
    }

    /// Collects one region. Returns the first safe point at which more can be removed, and the
    /// number of records read.
    async fn collect_region(
        &self,
        target: Target,
        safe_point: Timestamp,
    ) -> Result<(Timestamp, usize), StorageError> {
        let (mut from, mut next, mut read) = (Some(Bytes::new()), Timestamp::MAX, 0);
        if bug!(DropTombstonesBeforeRows) {
            self.collect_fragments(target, safe_point).await?;
        }
        while let Some(start) = from {
            let step = move |view: &RegionSnapshot| find(view, &start, safe_point);
            let garbage = self.sweep_step(target, sweep::BUSY_PAUSE_FACTOR, step).await?;
            (from, next) = (garbage.remaining, next.min(garbage.next));
            read += garbage.read;
            let mut keys: Arc<[Key]> = garbage.keys.into();
            while !keys.is_empty() {
                let needs = Needs { time: true, ..Needs::default() };
                let removal =
                    self.execute(target, keys.clone(), needs, move |cx| collect(cx, safe_point));
                let done = sweep::with_write_timeout(target, removal).await?;
                keys = keys[done..].into();
            }
        }
        Ok((next.min(self.collect_fragments(target, safe_point).await?), read))
    }
}

/// Finds the next keys that have garbage.
fn find(
    view: &RegionSnapshot,
    from: &[u8],
    safe_point: Timestamp,
) -> Result<Garbage, StorageError> {
    let (start, end) = bounds(&view.descriptor().range);
    let mut records = view.uncounted().iter_uncached(Cf::Write, start, end);
    records.seek(from.max(start));
    let mut garbage = Garbage { keys: Vec::new(), remaining: None, next: Timestamp::MAX, read: 0 };
    // The last key whose newest put is kept.
    let mut kept = Vec::new();
    let mut tombstones = Tombstones::new(Reader::of(view));
    while records.valid()? {
        let (stored, ts) = key::parts(records.key())?;
        if kept != stored
            && (garbage.read >= MAX_RECORDS_PER_STEP || garbage.keys.len() >= MAX_KEYS_PER_STEP)
        {
            garbage.remaining = Some(Bytes::copy_from_slice(records.key()));
            break;
        }
        garbage.read += 1;
        if ts > safe_point {
            garbage.next = garbage.next.min(ts);
        } else if kept != stored
            && let (write, _) = Write::decode(stored, records.value())?
            && write.has_value_at(safe_point)
            && !tombstones.hides(stored, ts, safe_point)?
        {
            garbage.next = garbage.next.min(write.expires_at.unwrap_or(Timestamp::MAX));
            stored.clone_into(&mut kept);
        } else {
            let key = Key::of_stored(stored)?;
            records.seek(&key.at(Timestamp::ZERO));
            garbage.keys.push(key);
            continue;
        }
        records.next();
    }
    Ok(garbage)
}

/// Removes as much garbage as fits into one command. Returns the number of keys that are finished.
fn collect(cx: CommandContext<'_>, safe_point: Timestamp) -> Result<usize, StorageError> {
    let CommandContext { keys, reader, changes, .. } = cx;
    changes.mutations.push(Mutation::Collected { key: keys[0].stored.clone(), safe_point });
    let (mut bytes, mut done) = (0, 0);
    'keys: for key in keys {
        let (mut versions, mut newest) = (reader.versions(key, safe_point), None);
        while let Some(version) = versions.here()? {
            if bytes > MAX_COMMAND_BYTES {
                break 'keys;
            }

            let has_long_value =
                version.write.kind == WriteKind::Put && versions.short_value()?.is_none();
            let stored = versions.tombstone()?.is_none().then_some((version, has_long_value));
            if newest.is_none() && version.write.changes_data() {
                newest = Some(stored);
            } else if let Some(older) = stored {
                remove(changes, key, older);
                bytes += 2 * key.stored.len() + 32;
            } else {
                // Older tombstones change nothing here, and a key may be under very many.
                versions.skip_tombstones();
                continue;
            }
            versions.advance();
        }
        if let Some(dead) = newest.flatten().filter(|(it, _)| !it.write.has_value_at(safe_point)) {
            remove(changes, key, dead);
        }
        done += 1;
    }
    metrics::counter!("esker_txn_collected_records_total")
        .increment(changes.mutations.len() as u64 - 1);
    Ok(done)
}

/// Removes a record, and its long value if it has one.
fn remove(changes: &mut Changes, key: &Key, (version, has_long_value): (Version, bool)) {
    changes.remove(Cf::Write, key, version.ts);
    if has_long_value {
        changes.remove(Cf::Value, key, version.write.start_ts);
    }
}

/// `KvGC`: collects one region now. Only placement moves the safe point, because it resolves the locks first.
pub(crate) async fn gc(storage: &Storage, request: GcRequest) -> Result<GcResponse, StorageError> {
    let target = storage.target(request.context.as_ref())?;
    storage.txn().set_used();
    let safe_point = storage.fetch_safe_point().await;
    let safe_point = safe_point.ok_or(RequestError::ReadIndexNotReady(target.region))?;
    let asked = Timestamp(request.safe_point);
    if asked > safe_point {
        let why = format!(
            "the GC safe point is {}, not {}: move it at placement first",
            safe_point.0, asked.0
        );
        return Err(abort(why).into());
    }
    storage.collect_region(target, asked).await?;
    Ok(GcResponse::default())
}
