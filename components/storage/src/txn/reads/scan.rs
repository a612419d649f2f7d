//! `KvScan`: the pairs of a range at a timestamp, forwards or backwards, within one region.
//!
//! A locked key becomes a pair with an error, and the scan continues. A scan first reads a chunk of
//! versions, and then only the locks within that chunk. Locks are written and deleted constantly,
//! so a search for the next lock after the last pair could have to skip very many deleted ones.
//!
//! A range lock fails the whole scan instead, because a client that resolves a locked pair reads only
//! that key again.

pub(crate) mod rows;

use std::sync::Arc;

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::limits::KEYS_TOP;
use esker_model::{KeyRange, Region, Timestamp, memcomparable};
use esker_raftstore::state::bounds;
use esker_raftstore::{RegionIter, RegionSnapshot, ScanMode};
use esker_rpc::admission::responses::ResponsePermit;
use esker_rpc::page::{page_bytes, page_limit};
use esker_rpc::proto::kvrpcpb::{KvPair, ScanRequest, ScanResponse};
use esker_rpc::service::Caller;

use super::{LockCheck, ReadContext};
use crate::pairs::Pairs;
use crate::reads::{Read, TimeSlice};
use crate::target::Target;
use crate::txn::key::{self, Key};
use crate::txn::lock_table::Span;
use crate::txn::ranges::Tombstones;
use crate::txn::reader::{Reader, Version};
use crate::txn::record::{Lock, LockKind, Write, WriteKind};
use crate::{Storage, StorageError};

/// How many records of one key are skipped one by one. Beyond that, a seek is faster.
const STEPS_BEFORE_SEEK: usize = 8;

/// The maximum number of pairs in one chunk. For a sampling scan, it bounds the pairs that are read
/// and then dropped.
const MAX_CHUNK_PAIRS: usize = 1 << 10;

struct ScanOptions {
    /// The requested range, or `None` if it is empty.
    range: Option<KeyRange>,
    reading: ReadContext,
    limit: usize,
    /// The size at which the [page](esker_rpc::page) ends.
    max_bytes: usize,
    key_only: bool,
    is_reverse: bool,
    /// The sampling interval: one pair in this many is returned.
    step: usize,
}

/// A scan in progress.
struct Scan {
    view: RegionSnapshot,
    options: Arc<ScanOptions>,
    /// The unread remainder of the current part.
    remaining: Option<KeyRange>,
    /// The later parts of the range, between the keys of other owners.
    parts: std::vec::IntoIter<KeyRange>,
    found: Vec<KvPair>,
    /// The size of the keys and values in `found`.
    found_bytes: usize,
    /// The number of pairs seen, including those that were not sampled.
    seen: usize,
    /// The pairs of the current chunk.
    chunk: Pairs,
    tombstones: Tombstones,
    /// The current key in stored form. `plain` has it in the client's form.
    stored: Vec<u8>,
    plain: Vec<u8>,
}

impl Read for Scan {
    type Output = Vec<KvPair>;

    fn run_slice(&mut self, slice: &mut TimeSlice) -> Result<Option<Vec<KvPair>>, StorageError> {
        if let Some(range) = self.options.range.as_ref().filter(|_| self.options.is_reverse) {
            check_reverse_start(range, self.view.descriptor())?;
        }
        while self.found.len() < self.options.limit
            && self.found_bytes < self.options.max_bytes
            && let Some(range) = self.next_range()
        {
            let (mut pairs, is_over) = self.read_chunk(slice, &range)?;
            if self.options.step > 1 {
                self.keep_samples(slice, &mut pairs);
            }
            pairs.truncate(self.options.limit - self.found.len());
            self.found_bytes += page_bytes(&pairs);
            if self.found.is_empty() {
                self.found = pairs
            } else {
                self.found.append(&mut pairs)
            }
            if is_over {
                return Ok(None);
            }
        }
        Ok(Some(std::mem::take(&mut self.found)))
    }
}

/// Checks that a reverse scan does not begin above the region, because its client would mistake
/// this region's keys for the highest of the range. client-go's `IterReverse` asks the first region
/// when it has no upper bound.
fn check_reverse_start(range: &KeyRange, region: &Region) -> Result<(), StorageError> {
    let Some(end) = region.range.end().filter(|end| end[..] < KEYS_TOP[..]) else { return Ok(()) };
    // A client cannot express a boundary that is not a valid key, so it sends the next key above
    // it.
    let is_above = |upper: &Bytes| upper > end && *upper > memcomparable::ceiling(end);
    if range.end().is_none_or(is_above) {
        return Err(StorageError::Refused(format!(
            "a reverse scan must begin in the region that holds its upper bound, and region {} \
             ends below that: give the scan an upper bound",
            region.id
        )));
    }
    Ok(())
}

/// Splits a range after the key `stored`, in scan order, into the part that has been read and the
/// remainder.
fn split_after(
    range: &KeyRange,
    stored: &[u8],
    is_reverse: bool,
) -> (Option<KeyRange>, Option<KeyRange>) {
    let boundary =
        Bytes::from(if is_reverse { stored.to_vec() } else { key::at(stored, Timestamp::ZERO) });
    let below = KeyRange::new(range.start().clone(), Some(boundary.clone())).ok();
    let above = KeyRange::new(boundary, range.end().cloned()).ok();
    if is_reverse { (above, below) } else { (below, above) }
}

impl Scan {
    fn next_range(&mut self) -> Option<KeyRange> {
        let Scan { remaining, parts, options, .. } = self;
        remaining
            .take()
            .or_else(|| if options.is_reverse { parts.next_back() } else { parts.next() })
    }

    /// Reads the first pairs of `range`, and leaves the rest of it in `remaining`. Also returns
    /// whether the time slice is over.
    fn read_chunk(
        &mut self,
        slice: &mut TimeSlice,
        range: &KeyRange,
    ) -> Result<(Vec<KvPair>, bool), StorageError> {
        let (chunk, mut is_over) = self.read_versions(slice, range)?;
        for found in Reader::of(&self.view).range_locks(&chunk, usize::MAX, Lock::changes_data)? {
            self.options.reading.check_range_lock(&found.key.plain, &found.lock)?;
        }
        let pairs = self.chunk.take();
        let (pairs, stopped_at) = self.with_locks(slice, &chunk, pairs)?;
        if let Some(key) = stopped_at {
            (self.remaining, is_over) =
                (split_after(range, &key.stored, self.options.is_reverse).1, true);
        }
        Ok((pairs, is_over))
    }

    /// Reads the versions of the next keys. Returns the range that it covered, and whether the time
    /// slice is over.
    fn read_versions(
        &mut self,
        slice: &mut TimeSlice,
        range: &KeyRange,
    ) -> Result<(KeyRange, bool), StorageError> {
        let is_reverse = self.options.is_reverse;
        let wanted = (self.options.limit - self.found.len())
            .saturating_mul(self.options.step)
            .min(MAX_CHUNK_PAIRS);
        let Some(mut records) = self.view.iter(Cf::Write, range, slice.mode()) else {
            return Ok((range.clone(), false));
        };
        if is_reverse {
            records.seek_to_last()
        } else {
            records.seek_to_first()
        }
        while records.valid()? {
            self.stored.clear();
            self.stored.extend_from_slice(key::parts(records.key())?.0);
            let dead = self.tombstones.dead_span(&self.stored, self.options.reading.ts)?;
            let bytes = if dead.is_some() {
                0
            } else if is_reverse {
                self.read_backward(slice, &mut records)?
            } else {
                self.read_forward(slice, &mut records)?
            };
            let is_over = slice.charge(bytes);
            let is_full = self.found_bytes + self.chunk.bytes() >= self.options.max_bytes;
            if is_over || is_full || self.chunk.len() >= wanted {
                let read;
                (read, self.remaining) = split_after(range, &self.stored, is_reverse);
                return Ok((read.ok_or_else(|| key::no_key(&self.stored))?, is_over));
            }
            match dead {
                Some(dead) if is_reverse => records.seek_for_prev(dead.start()),
                Some(dead) => {
                    let Some(end) = dead.end() else { break };
                    records.seek(end);
                }
                None if is_reverse => {}
                None => self.pass_key(&mut records)?,
            }
        }
        Ok((range.clone(), false))
    }

    /// The timestamp of the current record, if it belongs to the current key.
    fn here(&self, records: &RegionIter) -> Result<Option<Timestamp>, StorageError> {
        if !records.valid()? {
            return Ok(None);
        }
        let (stored, ts) = key::parts(records.key())?;
        Ok((stored == self.stored).then_some(ts))
    }

    /// Moves from newer to older records until one determines the key's value. Returns the number
    /// of bytes read.
    fn read_forward(
        &mut self,
        slice: &mut TimeSlice,
        records: &mut RegionIter,
    ) -> Result<usize, StorageError> {
        let (mut from, mut steps) = (self.options.reading.first_seen(), 0);
        while let Some(ts) = self.here(records)? {
            if ts <= from {
                let (write, short) = Write::decode(&self.stored, records.value())?;
                if self.take(slice, Version { ts, write }, short)? {
                    return Ok(records.value().len());
                }
                from = match write.kind {
                    WriteKind::Lock { last_change } => last_change.min(ts.previous()),
                    WriteKind::Rollback { last_commit: Some(last), .. } => {
                        // Force a seek, because the next step might have to skip the tombstones of
                        // collapsed rollbacks.
                        steps = STEPS_BEFORE_SEEK;
                        last.min(ts.previous())
                    }
                    _ => ts.previous(),
                };
            }
            steps += 1;
            if steps < STEPS_BEFORE_SEEK || from == ts.previous() {
                records.next()
            } else {
                records.seek(&key::at(&self.stored, from))
            }
        }
        Ok(0)
    }

    /// Moves to the first record of the next key.
    fn pass_key(&self, records: &mut RegionIter) -> Result<(), StorageError> {
        for _ in 0..STEPS_BEFORE_SEEK {
            if self.here(records)?.is_none() {
                return Ok(());
            }
            records.next();
        }
        records.seek(&key::at(&self.stored, Timestamp::ZERO));
        Ok(())
    }

    /// Like `read_forward`, but starts at the key's oldest record. It ends at the oldest record of
    /// the preceding key.
    fn read_backward(
        &mut self,
        slice: &mut TimeSlice,
        records: &mut RegionIter,
    ) -> Result<usize, StorageError> {
        let (reading, mut newest) = (&self.options.reading, None);
        for _ in 0..STEPS_BEFORE_SEEK {
            let Some(ts) = self.here(records)? else { break };
            let (write, short) = Write::decode(&self.stored, records.value())?;
            let decides = write.changes_data() || ts > reading.ts && !write.is_rollback();
            if ts <= reading.first_seen() && decides {
                newest = Some((Version { ts, write }, short.map(<[u8]>::to_vec)));
            }
            records.prev();
        }
        if self.here(records)?.is_some() {
            records.seek(&key::at(&self.stored, reading.first_seen()));
            let bytes = self.read_forward(slice, records)?;
            records.seek_for_prev(&self.stored);
            return Ok(bytes);
        }
        let Some((version, short)) = newest else { return Ok(0) };
        self.take(slice, version, short.as_deref())?;
        Ok(short.map_or(0, |short| short.len()))
    }

    /// Adds the pair that a record of the current key represents. Returns whether older records are
    /// irrelevant.
    fn take(
        &mut self,
        slice: &mut TimeSlice,
        version: Version,
        short: Option<&[u8]>,
    ) -> Result<bool, StorageError> {
        let ScanOptions { reading, key_only, .. } = &*self.options;
        let deleted = self.tombstones.of(&self.stored)?.up_to(reading.first_seen());
        let version = deleted.filter(|deleted| deleted.ts > version.ts).unwrap_or(version);
        let is_newer = version.ts > reading.ts;
        if version.write.is_rollback() || !is_newer && !version.write.has_value_at(reading.now) {
            return Ok(version.write.changes_data());
        }
        if !memcomparable::decode_into(&self.stored, &mut self.plain) {
            return Err(key::no_key(&self.stored));
        }
        let (plain, chunk) = (&self.plain, &mut self.chunk);
        if is_newer
            && let Some(error) =
                reading.check_newer_version(&Bytes::copy_from_slice(plain), version)
        {
            return chunk.push_error(slice, plain, Box::new(error)).map(|()| true);
        }
        let short = if *key_only { Some(&[][..]) } else { short };
        Reader::new(self.view.uncounted()).with_value(
            &self.stored,
            version.write.start_ts,
            short,
            |value| {
                slice.add_pair(plain.len(), value.len())?;
                let pair = chunk.push(plain, value);
                pair.commit_ts = reading.reported_commit_ts(version.ts);
                pair.expires_at = version.write.expires_at.map_or(0, |ts| ts.0);
                Ok(true)
            },
        )?
    }

    /// Merges a chunk's locks into its pairs. If the time slice ends or the page fills before all
    /// locks are read, it returns only the pairs up to some key, and that key.
    fn with_locks(
        &mut self,
        slice: &mut TimeSlice,
        chunk: &KeyRange,
        pairs: Vec<KvPair>,
    ) -> Result<(Vec<KvPair>, Option<Key>), StorageError> {
        let ((start, end), view) = (bounds(chunk), self.view.uncounted());
        let mut locks = match slice.mode() {
            ScanMode::SkipLimited => view.iter_skip_limited(Cf::Lock, start, end),
            ScanMode::Unlimited | ScanMode::Uncached => view.iter(Cf::Lock, start, end),
        };
        let ScanOptions { reading, key_only, is_reverse, limit, max_bytes, step, .. } =
            &*self.options;
        if *is_reverse {
            locks.seek_to_last()
        } else {
            locks.seek_to_first()
        }
        if !locks.valid()? {
            return Ok((pairs, None));
        }
        // With this many pairs the scan is complete, whatever else the chunk has.
        let enough = (limit - self.found.len()).saturating_mul(*step);
        let (mut pairs, merged) = (pairs.into_iter().peekable(), &mut self.chunk);
        while merged.len() < enough && locks.valid()? {
            let (key, mut lock) =
                (Key::of_stored(locks.key())?, Lock::decode(locks.key(), locks.value())?);
            let is_before = |pair: &KvPair| {
                if *is_reverse { pair.key > key.plain } else { pair.key < key.plain }
            };
            merged.extend(std::iter::from_fn(|| pairs.next_if(is_before)));
            let check = reading.check_lock(&key.plain, &mut lock)?;
            if !matches!(check, LockCheck::Passed) {
                pairs.next_if(|pair| pair.key == key.plain);
            }
            match check {
                LockCheck::Blocks(error) => merged.push_error(slice, &key.plain, error)?,
                LockCheck::Committed if lock.kind == LockKind::Put => {
                    let short = if *key_only { Some(&[][..]) } else { lock.short_value.as_deref() };
                    Reader::new(view).with_value(
                        &key.stored,
                        lock.start_ts,
                        short,
                        |value| {
                            slice
                                .add_pair(key.plain.len(), value.len())
                                .map(|()| merged.push(&key.plain, value))
                                .map(drop)
                        },
                    )??;
                }
                LockCheck::Committed | LockCheck::Passed => {}
            }
            if slice.charge(locks.value().len()) || merged.bytes() >= *max_bytes {
                merged.extend(pairs.next_if(|pair| pair.key == key.plain).into_iter());
                pairs.for_each(|pair| slice.remove_pair(pair.key.len(), pair.value.len()));
                return Ok((merged.take(), Some(key)));
            }
            if *is_reverse { locks.prev() } else { locks.next() }
        }
        merged.extend(pairs);
        Ok((merged.take(), None))
    }

    /// Drops the pairs between two samples, so that they take no memory. An error is never dropped.
    fn keep_samples(&mut self, slice: &mut TimeSlice, pairs: &mut Vec<KvPair>) {
        pairs.retain_mut(|pair| {
            let is_sample = self.seen.is_multiple_of(self.options.step) || pair.error.is_some();
            self.seen += 1;
            if is_sample {
                (pair.key, pair.value) =
                    (Bytes::copy_from_slice(&pair.key), Bytes::copy_from_slice(&pair.value))
            } else {
                slice.remove_pair(pair.key.len(), pair.value.len())
            }
            is_sample
        });
    }
}

pub(crate) async fn scan(
    storage: &Storage,
    request: ScanRequest,
    caller: Caller,
) -> Result<(ScanResponse, ResponsePermit), StorageError> {
    if request.esker_is_probe {
        let (target, _, part) = locate(storage, &request)?;
        // Take the region's view even if there is nothing to search, because the client's route may
        // be outdated.
        let found = match part {
            Some(part) => storage.find_txn_key(target, part).await?,
            None => storage.view(target).await.map(|_| None)?,
        };
        let pairs = Vec::from_iter(found.map(|key| KvPair { key, ..Default::default() }));
        return Ok((ScanResponse { pairs, ..Default::default() }, ResponsePermit::default()));
    }
    let (target, begin) = prepare(storage, &request).await?;
    let (pairs, permit) = storage.read(target, caller.connection, |view, _| begin(view)).await?;
    storage.end_read(target.region, Timestamp(request.version)).await?;
    Ok((ScanResponse { pairs, ..Default::default() }, permit))
}

/// The target of a scan, its range in stored keys, and the part of that range in the region.
fn locate(
    storage: &Storage,
    request: &ScanRequest,
) -> Result<(Target, Option<KeyRange>, Option<KeyRange>), StorageError> {
    let target = storage.target(request.context.as_ref())?;
    let range = if request.reverse {
        key::range(&request.end_key, &request.start_key)
    } else {
        key::range(&request.start_key, &request.end_key)
    };
    // Wait only for writers in this region. If the store knows another range for the region, the
    // read below fails anyway.
    let known = storage.store().delegates().get(target.region).map(|known| known.descriptor());
    let part = match known.filter(|known| known.epoch.is_same_range(target.context.epoch)) {
        Some(known) => range.as_ref().and_then(|range| range.intersection(&known.range)),
        None => range.clone(),
    };
    Ok((target, range, part))
}

/// Performs the steps that precede a scan's view. Returns the target of that view, and a function
/// that begins the scan on it.
async fn prepare(
    storage: &Storage,
    request: &ScanRequest,
) -> Result<(Target, impl Fn(RegionSnapshot) -> Scan + use<>), StorageError> {
    let (mut target, range, part) = locate(storage, request)?;
    let asked = (request.context.as_ref(), request.version, false);
    let parts = storage.own_txn_parts(part.as_ref());
    let reading = storage.begin_read_of_many(&mut target, asked, Span::Ranges(&parts)).await?;
    let options = Arc::new(ScanOptions {
        range,
        reading,
        limit: request.limit as usize,
        max_bytes: page_limit(request.max_bytes),
        key_only: request.key_only,
        is_reverse: request.reverse,
        step: request.sample_step.max(1) as usize,
    });
    let inside = move |region: &Region| -> Vec<KeyRange> {
        parts.iter().filter_map(|part| part.intersection(&region.range)).collect()
    };
    let begin = move |view: RegionSnapshot| Scan {
        remaining: None,
        tombstones: Tombstones::new(Reader::of(&view)),
        parts: inside(view.descriptor()).into_iter(),
        view,
        options: options.clone(),
        found: Vec::new(),
        found_bytes: 0,
        seen: 0,
        chunk: Pairs::default(),
        stored: Vec::new(),
        plain: Vec::new(),
    };
    Ok((target, begin))
}
