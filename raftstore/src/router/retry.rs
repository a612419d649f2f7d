//! Requests that are refused for a reason that is over soon, as a rule: they are held and tried
//! again for a while before their client is told.
//!
//! A write that is held is in memory. While it is with the region's worker, its bytes are in the
//! store's budget for writes. While it is refused, they are in a room of their own, or else the write
//! is not kept. That is decided when the answer is given, and not when the caller looks at it: a
//! client that has stopped reading its answers must neither keep memory nor use up a budget.

use std::sync::Arc;
use std::time::Duration;

use esker_rpc::backoff::Backoff;
use esker_rpc::quota::{Permit, Quota};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::command::Mutation;
use crate::config::{
    HOLD_RETRY, MAX_BUSY_RETRY_BYTES, MAX_HELD_LEADERLESS, MAX_HELD_LEADERLESS_BYTES,
    MAX_HELD_REQUESTS, RETRY_TIMEOUT,
};
use crate::error::{Passing, RequestError};

/// Room for requests that wait until the store is less busy, and for those that wait until a
/// region has a leader.
#[derive(Debug)]
pub struct HeldRoom {
    busy: Room,
    leaderless: Room,
}

#[derive(Debug)]
struct Room {
    places: Arc<Semaphore>,
    /// For the writes among them.
    bytes: Arc<Quota>,
}

impl Default for HeldRoom {
    fn default() -> Self {
        let room = |requests, bytes| Room {
            places: Arc::new(Semaphore::new(requests)),
            bytes: Quota::new(bytes),
        };
        HeldRoom {
            busy: room(MAX_HELD_REQUESTS, MAX_BUSY_RETRY_BYTES),
            leaderless: room(MAX_HELD_LEADERLESS, MAX_HELD_LEADERLESS_BYTES),
        }
    }
}

impl HeldRoom {
    fn of(&self, passing: Passing) -> &Room {
        match passing {
            Passing::Busy => &self.busy,
            Passing::Leaderless => &self.leaderless,
        }
    }
}

/// What a write keeps to be sent again. Its caller has it, and its [`Reply`] sees to it.
///
/// [`Reply`]: crate::message::Reply
#[derive(Debug)]
pub struct Kept {
    room: Arc<HeldRoom>,
    bytes: usize,
    /// Nothing when the write will not be sent again.
    load: Mutex<Option<Load>>,
}

#[derive(Debug)]
struct Load {
    mutations: Vec<Mutation>,
    /// While it is refused: why, and its part of the bytes of that room.
    waits: Option<(Passing, Permit)>,
}

impl Kept {
    /// A write of so many bytes.
    pub fn new(room: Arc<HeldRoom>, bytes: usize, mutations: Vec<Mutation>) -> Kept {
        Kept { room, bytes, load: Mutex::new(Some(Load { mutations, waits: None })) }
    }

    /// Whether the write may be sent again.
    pub fn is_here(&self) -> bool {
        self.load.lock().is_some()
    }

    /// The mutations, to be sent. From now on they are in the store's budget.
    pub fn mutations(&self) -> Option<Vec<Mutation>> {
        let mut load = self.load.lock();
        let load = load.as_mut()?;
        load.waits = None;
        Some(load.mutations.clone())
    }

    /// The write is answered, or refused for this reason.
    pub fn answered(&self, error: Option<&RequestError>) {
        let mut load = self.load.lock();
        let Some(kept) = load.as_mut() else { return };
        let passing = error.and_then(RequestError::passing);
        if let (Some(passing), Some((waits_for, _))) = (passing, &kept.waits)
            && passing == *waits_for
        {
            return;
        }
        let taken = passing.and_then(|passing| {
            let taken = self.room.of(passing).bytes.try_acquire(self.bytes)?;
            Some((passing, taken))
        });
        match taken {
            Some(waits) => kept.waits = Some(waits),
            None => *load = None,
        }
    }
}

/// How one request is held.
#[derive(Default)]
pub(super) struct Held {
    place: Option<Place>,
}

/// A place in one of the two rooms.
struct Place {
    /// The first refusal, in whichever room.
    since: Instant,
    passing: Passing,
    /// Between the next two attempts.
    wait: Backoff,
    _permit: OwnedSemaphorePermit,
}

impl Held {
    /// How long to wait before the next attempt; nothing when there should be none.
    pub fn next_wait(&mut self, room: &HeldRoom, error: &RequestError) -> Option<Duration> {
        let passing = error.passing()?;
        if self.place.as_ref().is_none_or(|place| place.passing != passing) {
            let permit = Arc::clone(&room.of(passing).places).try_acquire_owned().ok()?;
            let (since, wait) = match &self.place {
                // In the other room by now, and for no longer in all.
                Some(place) => (place.since, place.wait.clone()),
                None => {
                    metrics::counter!("esker_requests_held_total").increment(1);
                    (Instant::now(), HOLD_RETRY)
                }
            };
            self.place = Some(Place { since, passing, wait, _permit: permit });
        }
        let place = self.place.as_mut()?;
        let wait = place.wait.delay();
        if place.since.elapsed() + wait > RETRY_TIMEOUT {
            return None;
        }
        place.wait.grow();
        Some(wait)
    }
}

#[cfg(test)]
mod tests {
    use esker_model::RegionId;

    use super::*;

    const VALUE: usize = 8 << 20;

    /// The writes that are kept of so many that are refused at the same time.
    fn refuse(room: &Arc<HeldRoom>, writes: usize, error: &RequestError) -> Vec<Kept> {
        let mut kept: Vec<Kept> =
            (0..writes).map(|_| Kept::new(room.clone(), VALUE, Vec::new())).collect();
        kept.iter().for_each(|write| write.answered(Some(error)));
        kept.retain(Kept::is_here);
        kept
    }

    #[test]
    fn the_writes_that_are_held_are_bounded_in_bytes() {
        let room = Arc::new(HeldRoom::default());
        let busy = RequestError::ServerIsBusy { reason: "a test".into() };
        let leaderless = RequestError::NotLeader { region: RegionId(7), leader: None };
        let held = refuse(&room, 100, &busy);
        assert_eq!(held.len(), MAX_BUSY_RETRY_BYTES / VALUE);
        let others = refuse(&room, 100, &leaderless);
        assert_eq!(
            others.len(),
            MAX_HELD_LEADERLESS_BYTES / VALUE,
            "they have a room of their own"
        );
        // One is tried again, and refused again, before it was sent.
        held[0].answered(Some(&busy));
        assert!(held[0].is_here());
        assert_eq!(refuse(&room, 100, &busy).len(), 0);
        // It is sent, and makes room for another.
        assert!(held[0].mutations().is_some());
        assert_eq!(refuse(&room, 100, &busy).len(), 1);
        drop(held);
        assert_eq!(refuse(&room, 100, &busy).len(), MAX_BUSY_RETRY_BYTES / VALUE);
    }

    #[test]
    fn a_write_is_not_kept_when_its_outcome_is_decided() {
        let room = Arc::new(HeldRoom::default());
        let decided = [None, Some(RequestError::StaleCommand(RegionId(7)))];
        for outcome in decided {
            let write = Kept::new(room.clone(), VALUE, Vec::new());
            assert!(write.is_here() && write.mutations().is_some());
            write.answered(outcome.as_ref());
            assert!(!write.is_here() && write.mutations().is_none());
        }
    }
}
