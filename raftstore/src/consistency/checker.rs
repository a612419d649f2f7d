//! The checker: computes the checksums that log entries request, and starts the periodic checks.
//!
//! Reading a whole region occupies the disk and a processor for a while, and must not affect other
//! regions. So the checker has its own thread, and reads one region at a time, in small slices.

use std::collections::VecDeque;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError};
use esker_engine::{Cf, EngineError, KvIter, KvSnapshot};
use esker_model::{Region, RegionId, Role};
use esker_raft::{LogIndex, Time};
use esker_rpc::proto::metapb;
use prost::Message as _;
use tokio::sync::oneshot::error::TryRecvError;

use super::RegionCheck;
use crate::apply::dedup_bounds;
use crate::config::{CHECK_POLL_INTERVAL, CHECK_SCHEDULE_INTERVAL, CHECKED_BYTES_PER_SECOND};
use crate::error::StoreError;
use crate::message::{Event, ResponseReceiver};
use crate::router::StoreHandle;
use crate::split::size_scan::{ChecksumBuilder, RegionChecksum};
use crate::state::bounds;
use crate::worker::routing::mixed;

/// The size of one slice, and the interval between slices.
const SLICE_BYTES: u64 = 1 << 20;
const SLICE_TIME: Duration =
    Duration::from_micros(SLICE_BYTES * 1_000_000 / CHECKED_BYTES_PER_SECOND);

/// A replica's data as of the entry that requests its checksum.
pub struct ChecksumTask {
    pub region: Region,
    pub generation: u64,
    pub index: LogIndex,
    pub view: KvSnapshot,
}

/// Computes checksums at a limited rate, and schedules the periodic checks.
pub struct Checker {
    store: StoreHandle,
    asked: Receiver<ChecksumTask>,
    reading: Option<Reading>,
    /// When to read the next slice.
    read_at: Time,
    rounds: Rounds,
}

impl Checker {
    pub(crate) fn new(
        store: StoreHandle,
        asked: Receiver<ChecksumTask>,
        round: Duration,
    ) -> Checker {
        let rounds = Rounds::new(round, store.clock.wall_ms());
        Checker { store, asked, reading: None, read_at: Time(0), rounds }
    }

    /// Starts the next periodic check that is due, and reads one slice if it is time. Returns
    /// whether it read anything.
    ///
    /// # Errors
    /// If the disk fails, or its data is corrupt. The store must then stop.
    pub fn turn(&mut self) -> Result<bool, StoreError> {
        let now = self.store.clock.now();
        self.rounds.go_on(now, &self.store);
        if self.reading.is_none() {
            self.reading = self.asked.try_recv().ok().map(Reading::new);
        }
        let Some(reading) = &mut self.reading else { return Ok(false) };
        if now < self.read_at {
            return Ok(false);
        }
        self.read_at = now + SLICE_TIME;
        if let Some(sum) = reading.read_on(SLICE_BYTES)? {
            let (region, generation) = (reading.region, reading.generation);
            self.reading = None;
            let worker = &self.store.events[self.store.routing.of(region)];
            // This fails only if the worker has stopped, and then the checker is stopping too.
            let _ = worker.send(Event::Checksum { region, generation, sum });
        }
        Ok(true)
    }

    /// Waits until there may be work. Returns false once no more tasks can come.
    pub(crate) fn wait(&mut self) -> bool {
        if self.reading.is_some() {
            std::thread::sleep(self.read_at - self.store.clock.now());
            return true;
        }
        match self.asked.recv_timeout(CHECK_POLL_INTERVAL) {
            Ok(task) => self.reading = Some(Reading::new(task)),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return false,
        }
        true
    }
}

/// A region that is being read.
struct Reading {
    region: RegionId,
    generation: u64,
    index: LogIndex,
    /// The parts still to read. The last one is read first.
    parts: Vec<(Cf, KvIter)>,
    sum: ChecksumBuilder,
}

impl Reading {
    /// Covers everything that must be identical on all replicas: the region's descriptor, its data,
    /// and its deduplication table. Changing this selection, or the encoding of any part, requires
    /// a new [format](crate::envelope::CHECKSUM_FORMAT).
    fn new(task: ChecksumTask) -> Reading {
        let ChecksumTask { region, generation, index, view } = task;
        let part = |cf: Cf, start: &[u8], end: Option<&[u8]>| {
            let mut iter = view.iter_uncached(cf, start, end);
            iter.seek_to_first();
            (cf, iter)
        };
        let (start, end) = bounds(&region.range);
        let mut parts = Vec::from(Cf::DATA.map(|cf| part(cf, start, end)));
        let (first, last) = dedup_bounds(region.id);
        parts.push(part(Cf::Meta, &first[..], Some(&last[..])));
        let mut sum = ChecksumBuilder::default();
        sum.add_part(&metapb::Region::from(&region).encode_to_vec());
        Reading { region: region.id, generation, index, parts, sum }
    }

    /// Reads about `bytes` more. Returns the checksum once everything is read.
    fn read_on(&mut self, bytes: u64) -> Result<Option<RegionChecksum>, EngineError> {
        let mut read = 0;
        while let Some((cf, iter)) = self.parts.last_mut() {
            if !iter.valid()? {
                self.parts.pop();
                continue;
            }
            if read >= bytes {
                return Ok(None);
            }
            let (key, value) = (iter.key(), iter.value());
            read += (key.len() + value.len()) as u64;
            if *cf == Cf::Meta {
                self.sum.add_part(key);
                self.sum.add_part(value);
            } else {
                self.sum.add(*cf, key, value);
            }
            iter.next();
        }
        Ok(Some(std::mem::take(&mut self.sum).finish(self.index)))
    }
}

/// Starts the periodic checks, one at a time.
///
/// Each region has one slot per round, derived from its id and the wall-clock time. So it is
/// checked once per round, whichever store leads it and however often that store restarts.
struct Rounds {
    /// The length of a round in milliseconds. Zero disables periodic checks.
    length: u64,
    /// The wall-clock time up to which due regions have been collected.
    found_until: u64,
    /// When to collect the next due regions.
    find_at: Time,
    due: VecDeque<RegionId>,
    /// The most recently started check.
    in_flight: Option<ResponseReceiver<RegionCheck>>,
}

impl Rounds {
    fn new(length: Duration, now_ms: u64) -> Rounds {
        let length = u32::try_from(length.as_millis()).unwrap_or(u32::MAX).into();
        let due = VecDeque::new();
        Rounds { length, found_until: now_ms, find_at: Time(0), due, in_flight: None }
    }

    fn go_on(&mut self, now: Time, store: &StoreHandle) {
        if self.length == 0 {
            return;
        }
        if let Some(check) = &mut self.in_flight
            && matches!(check.try_recv(), Err(TryRecvError::Empty))
        {
            return;
        }
        // The result is not needed here, because the region's leader logs it.
        self.in_flight = None;
        if self.due.is_empty() && now >= self.find_at {
            self.find_at = now + CHECK_SCHEDULE_INTERVAL;
            let until = store.clock.wall_ms();
            let since = std::mem::replace(&mut self.found_until, until);
            let length = self.length;
            let regions = store.delegates.descriptors();
            let ids = regions.iter().map(|region| region.id);
            self.due.extend(ids.filter(|region| is_due(*region, length, since, until)));
        }
        while let Some(region) = self.due.pop_front() {
            let delegate = store.delegates.get(region);
            if delegate.is_some_and(|here| here.leads() && is_settled(&here.descriptor())) {
                self.in_flight = store.check_region(region).start().ok();
                return;
            }
        }
    }
}

/// Whether the region's slot, in rounds of `round` milliseconds, lies between two wall-clock times.
fn is_due(region: RegionId, round: u64, since: u64, until: u64) -> bool {
    let slot = (u64::from(mixed(region)) * round) >> 32;
    let rounds = |time: u64| (time + slot) / round;
    rounds(until) > rounds(since)
}

/// Whether the region has several replicas with data, and none of them is being moved.
fn is_settled(region: &Region) -> bool {
    region.peers.iter().filter(|peer| !peer.witness).count() > 1
        && region.peers.iter().all(|peer| peer.role == Role::Voter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_region_is_due_once_per_round_at_any_polling_rate() {
        const ROUND: u64 = 604_800_000;
        const START: u64 = 1_700_000_000_000;
        for steps in [7, 100, 1_001] {
            for region in (1..50).map(RegionId) {
                let time = |step: u64| START + 3 * ROUND * step / steps;
                let due = (0..steps).filter(|at| is_due(region, ROUND, time(*at), time(at + 1)));
                assert_eq!(due.count(), 3, "region {region} in {steps} steps");
            }
        }
        assert!(!is_due(RegionId(1), ROUND, START + ROUND, START), "the clock was set back");
    }
}
