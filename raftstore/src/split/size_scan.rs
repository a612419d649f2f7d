//! Scans of one region's data: its size, its split keys and its checksum.
//!
//! [`StoreHandle::checksum`], [`StoreHandle::middle_keys`] and [`StoreHandle::size_keys`] read a great
//! deal and block the calling thread meanwhile.
//!
//! Each report to placement also includes the size. Estimating it may read the disk, which workers
//! must not wait for. So the [`SizeScanner`] does that on its own thread, and publishes the result
//! for the region's worker. It also reports regions that have outgrown the maximum size, and those
//! that have too many requests (`load.rs`).

use std::sync::Arc;

use bytes::Bytes;
use crossbeam_channel::Receiver;
use esker_engine::{Cf, EngineError, KvEngine};
use esker_model::{Clock, Epoch, LogIndex, NewRegion, Region, RegionId};

use crate::config::RegionSizes;
use crate::error::{RequestError, StoreError};
use crate::message::{Admin, Event, ReplicaRole};
use crate::read::ReadDelegate;
use crate::router::StoreHandle;
use crate::router::outbox::Outbox;
use crate::split::load::LoadWatch;
use crate::state::{applied_in, bounds};
use crate::worker::routing::WorkerRouting;
use crate::worker::wakeup::WorkerSender;

/// The maximum number of parts into which one request may split a region.
pub const MAX_PARTS: u32 = 128;

/// The checksum of all of a replica's data. It is the same on every replica that has applied the
/// same entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RegionChecksum {
    /// The last entry that the replica had applied.
    pub applied: LogIndex,
    /// CRC-32 (IEEE) over column families, keys and values, each with its length.
    pub crc32: u32,
    pub pairs: u64,
    /// The total size of the keys and values.
    pub bytes: u64,
}

/// Computes a region's checksum as its data is read.
#[derive(Default)]
pub(crate) struct ChecksumBuilder {
    hash: crc32fast::Hasher,
    pairs: u64,
    bytes: u64,
}

impl ChecksumBuilder {
    /// Adds the next pair.
    pub fn add(&mut self, cf: Cf, key: &[u8], value: &[u8]) {
        self.hash.update(&[cf.number()]);
        for part in [key, value] {
            self.add_part(part);
            self.bytes += part.len() as u64;
        }
        self.pairs += 1;
    }

    /// Adds bytes to the hash without counting them as a pair.
    pub fn add_part(&mut self, part: &[u8]) {
        self.hash.update(&(part.len() as u64).to_be_bytes());
        self.hash.update(part);
    }

    /// The checksum, as of this entry.
    pub fn finish(self, applied: LogIndex) -> RegionChecksum {
        let ChecksumBuilder { hash, pairs, bytes } = self;
        RegionChecksum { applied, crc32: hash.finalize(), pairs, bytes }
    }
}

/// Estimates the sizes of regions for their next reports, and finds the regions that should be
/// split.
pub struct SizeScanner {
    pub(crate) kv: KvEngine,
    pub(crate) asked: Receiver<Arc<ReadDelegate>>,
    pub(crate) outbox: Arc<dyn Outbox>,
    pub(crate) sizes: RegionSizes,
    pub(crate) loads: LoadWatch,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) routing: Arc<WorkerRouting>,
    pub(crate) events: Vec<WorkerSender<Event>>,
}

impl SizeScanner {
    /// Estimates the size of every queued region, and checks the loads of all regions. Returns
    /// whether any was queued.
    ///
    /// # Errors
    /// If the engine cannot estimate a size. The store must then stop.
    pub fn turn(&mut self) -> Result<bool, StoreError> {
        let mut any = false;
        while let Ok(region) = self.asked.try_recv() {
            self.scan_size(&region)?;
            any = true;
        }
        self.sample_loads();
        Ok(any)
    }

    pub(crate) fn sample_loads(&mut self) {
        if let Some(hot) = self.loads.turn(self.clock.now()) {
            self.outbox.region_hot(hot);
        }
        for region in self.loads.take_used() {
            // This fails only if the worker has stopped, and then the scanner is stopping too.
            let _ = self.events[self.routing.of(region)].send(Event::Used { region });
        }
    }

    pub(crate) fn scan_size(&self, region: &ReadDelegate) -> Result<(), StoreError> {
        let descriptor = region.descriptor();
        let (start, end) = bounds(&descriptor.range);
        let bytes = self.kv.approximate_size(start, end)?;
        if region.size().counted_keys().is_none() {
            region.size().set_guessed_keys(self.kv.approximate_keys(bytes)?);
        }
        region.size().set_estimate(bytes);
        if region.leads() && region.size().may_be_too_large(&self.sizes) {
            self.outbox.region_oversized(descriptor.id);
        }
        Ok(())
    }
}

impl StoreHandle {
    /// The region's approximate size on this store's disk, in bytes.
    ///
    /// # Errors
    /// If the engine cannot estimate it.
    pub fn approximate_size(&self, region: &Region) -> Result<u64, EngineError> {
        let (start, end) = bounds(&region.range);
        self.kv.approximate_size(start, end)
    }

    /// The keys that split the region into `parts` parts of about equal size, in ascending order.
    /// There are fewer if the region has too few keys.
    ///
    /// # Errors
    /// If `parts` is out of range, or the region has too few keys to be split at all.
    pub fn middle_keys(&self, region: &Region, parts: u32) -> Result<Vec<Bytes>, SizeScanError> {
        let refused = |reason: String| RequestError::Split { region: region.id, reason };
        if !(2..=MAX_PARTS).contains(&parts) {
            return Err(refused(format!("{parts} parts; 2 to {MAX_PARTS} are possible")).into());
        }
        let (start, end) = bounds(&region.range);
        let spread = self.kv.size_distribution(start, end, &|| !self.is_stopped())?;
        let keys = spread.map_or(Vec::new(), |spread| spread.split_keys_by_count(parts));
        if keys.is_empty() {
            return Err(refused("it holds too few keys to be split into parts".into()).into());
        }
        Ok(keys.into_iter().map(Bytes::from).collect())
    }

    /// The split keys for a region that this store leads and that has outgrown the maximum size.
    /// Empty if it has not, or if it has too few keys.
    ///
    /// # Errors
    /// If the engine cannot read the region.
    pub fn size_keys(&self, region: &ReadDelegate) -> Result<Vec<Bytes>, EngineError> {
        let (sizes, size) = (&self.region_sizes, region.size());
        // Check again, because the request may have waited in a queue.
        if !region.leads() || !size.may_be_too_large(sizes) {
            return Ok(Vec::new());
        }
        let (descriptor, written) = (region.descriptor(), size.written());
        let (start, end) = bounds(&descriptor.range);
        let Some(spread) = self.kv.size_distribution(start, end, &|| !self.is_stopped())? else {
            return Ok(Vec::new());
        };
        let keys = match spread.bytes() {
            bytes if bytes < sizes.max => Vec::new(),
            // Cap the number of parts. Each of them will be split again.
            bytes if bytes / sizes.target.max(1) >= MAX_PARTS.into() => {
                spread.split_keys_by_count(MAX_PARTS)
            }
            _ => spread.split_keys_by_size(sizes.target),
        };
        if keys.is_empty() {
            size.set_counted(spread.bytes(), written, sizes);
        }
        Ok(keys.into_iter().map(Bytes::from).collect())
    }

    /// Records that a region is too large but has no key at which it may be split. It is not read again before
    /// much more is written to it.
    pub fn postpone_size_check(&self, region: &ReadDelegate) {
        let (sizes, size) = (&self.region_sizes, region.size());
        size.set_counted(sizes.max, size.written(), sizes);
    }

    /// The checksum of the region's data on this store.
    ///
    /// # Errors
    /// If the disk fails, or holds corrupt data.
    pub fn checksum(&self, region: &Region) -> Result<RegionChecksum, StoreError> {
        let view = self.kv.snapshot();
        let applied = applied_in(&view, region.id)?;
        let mut sum = ChecksumBuilder::default();
        let (start, end) = bounds(&region.range);
        for cf in Cf::DATA {
            let mut iter = view.iter_uncached(cf, start, end);
            iter.seek_to_first();
            while iter.valid()? {
                sum.add(cf, iter.key(), iter.value());
                iter.next();
            }
        }
        Ok(sum.finish(applied.map_or(LogIndex(0), |applied| applied.index)))
    }

    /// Splits a region that this store leads at `keys`, which may be in any order. Returns the
    /// regions that then cover the old range, in key order. `ids` is called for one new region per
    /// key, once the region is known to be led here.
    ///
    /// # Errors
    /// If the region is not led here, has changed, or cannot be split at these keys.
    pub async fn split(
        &self,
        region: RegionId,
        epoch: Epoch,
        mut keys: Vec<Bytes>,
        ids: impl AsyncFnOnce(&Region, u32) -> Result<Vec<NewRegion>, String>,
    ) -> Result<Vec<Region>, RequestError> {
        keys.sort();
        keys.dedup();
        let refused = |reason: String| RequestError::Split { region, reason };
        let status = self.status(region).await?;
        if status.role != ReplicaRole::Leader {
            let leader = status.leader.and_then(|leader| status.region.peer(leader).copied());
            return Err(RequestError::NotLeader { region, leader });
        }
        if status.region.epoch != epoch {
            return Err(RequestError::epoch_not_match(&status.region));
        }
        let count = u32::try_from(keys.len()).map_err(|_| refused("too many keys".into()))?;
        let regions = ids(&status.region, count).await.map_err(refused)?;
        Ok(self.admin(region, epoch, Admin::Split { keys, regions }).await?.regions)
    }
}

/// Why a region was not scanned.
#[derive(Debug, thiserror::Error)]
pub enum SizeScanError {
    #[error(transparent)]
    Refused(#[from] RequestError),
    #[error(transparent)]
    Engine(#[from] EngineError),
}
