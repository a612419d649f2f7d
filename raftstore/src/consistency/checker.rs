//! The checker: it computes the checksums that the log asks for, and starts the periodic checks.
//!
//! To read a whole region takes the disk and the processor for a while, and other regions must not
//! notice. So this part has a thread of its own, and reads one region at a time, a little at once.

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

/// What is read at once, and how long the next read waits.
const SLICE_BYTES: u64 = 1 << 20;
const SLICE_TIME: Duration =
    Duration::from_micros(SLICE_BYTES * 1_000_000 / CHECKED_BYTES_PER_SECOND);

/// A replica's data as of the entry that asks for its checksum.
pub struct ChecksumTask {
    pub region: Region,
    pub generation: u64,
    pub index: LogIndex,
    pub view: KvSnapshot,
}

/// See the module.
pub struct Checker {
    store: StoreHandle,
    asked: Receiver<ChecksumTask>,
    reading: Option<Reading>,
    /// When it is read on.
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

    /// Reads a little of what is asked for, when it is time. Begins the next check that is due.
    /// Returns whether anything was read.
    ///
    /// # Errors
    /// When the disk fails, or its data is corrupt: the store must stop.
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
            // A worker that is gone is stopping, and so is this part.
            let _ = worker.send(Event::Checksum { region, generation, sum });
        }
        Ok(true)
    }

    /// Waits until there may be something to do. Returns whether more can come.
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
    /// What is left of it. The last is read first.
    parts: Vec<(Cf, KvIter)>,
    sum: ChecksumBuilder,
}

impl Reading {
    /// Everything that must be equal on all replicas: the region's descriptor, its data, and its
    /// deduplication table. Another selection, or another form of any of it, is another
    /// [format](crate::envelope::CHECKSUM_FORMAT).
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

    /// Reads about so many bytes more. Returns the checksum when all is read.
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

/// Begins the checks that nobody asks for, one after another.
///
/// Each region has a slot in each round, which follows from its id and the time of day. So it is
/// checked once in each round, whichever store leads it then and however often that store starts.
struct Rounds {
    /// In milliseconds; zero where there are none.
    length: u64,
    /// The time of day up to which the regions were found that are due.
    found_until: u64,
    /// When the next are found.
    find_at: Time,
    due: VecDeque<RegionId>,
    /// The check that was begun last.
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
        // What it found is said by the region's leader.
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

/// Whether the region's slot in a round of so many milliseconds lies between two times of day.
fn is_due(region: RegionId, round: u64, since: u64, until: u64) -> bool {
    let slot = (u64::from(mixed(region)) * round) >> 32;
    let rounds = |time: u64| (time + slot) / round;
    rounds(until) > rounds(since)
}

/// Whether there is something to compare, and no replica is on its way from store to store.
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
