//! Store liveness: the heartbeats that stores exchange in place of those of quiescent regions. See
//! `docs/design/quiescence.md`. A store announces a full disk in the same way: see
//! [`crate::health::disk_full`].
//!
//! The protocol of quiescent regions is in [`SupportTracker`]. Here it gets a clock, a lock and a
//! way to the other stores. Store-liveness heartbeats are taken and responded to on the thread that
//! received them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use esker_model::{Clock, StoreId};
use esker_raft::{Liveness, Support, SupportStatus, SupportTracker, Time};
use parking_lot::Mutex;

use crate::envelope::{Address, Content, Envelope};
use crate::health::disk_full::DiskFullTracker;
use crate::router::outbox::Outbox;

/// What one store says to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LivenessMessage {
    /// It lives, and so do the leaders on it.
    Alive {
        /// The start of the sender. Later starts have higher numbers.
        start: u64,
        /// When this was sent, by the sender's clock.
        sent: Time,
    },
    /// For one election timeout from when the heartbeat came to which this responds, no replica
    /// here that is supporting a leader on the receiver elects another.
    Supported {
        /// Echoed.
        start: u64,
        /// Echoed.
        sent: Time,
        /// It stays the same for as long as the support was never withdrawn.
        number: u64,
    },
    /// Leaders on the receiver would quiesce with followers here, which have heard no heartbeat.
    Missed,
    /// The sender's disk is full.
    Full,
}

/// The store-liveness heartbeats of one store.
pub struct StoreLiveness {
    store: StoreId,
    clock: Arc<dyn Clock>,
    /// The workers have it. What is left of a store that has ended must not keep it.
    outbox: Weak<dyn Outbox>,
    /// A store-liveness heartbeat is on its way through the workers.
    in_flight: AtomicBool,
    /// With stores that the cluster knows.
    promises: Mutex<SupportTracker>,
    space: Arc<DiskFullTracker>,
}

impl std::fmt::Debug for StoreLiveness {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the liveness of store {}", self.store)
    }
}

impl StoreLiveness {
    /// For a store that starts now: see [`SupportTracker::new`].
    pub fn new(
        store: StoreId,
        start: u64,
        timeout: Duration,
        clock: Arc<dyn Clock>,
        outbox: &Arc<dyn Outbox>,
        space: Arc<DiskFullTracker>,
    ) -> Self {
        let outbox = Arc::downgrade(outbox);
        let promises = Mutex::new(SupportTracker::new(start, timeout));
        StoreLiveness { store, clock, outbox, in_flight: AtomicBool::new(false), promises, space }
    }

    /// Takes what another store says.
    pub fn take(&self, from: StoreId, heartbeat: LivenessMessage) {
        if !self.outbox.upgrade().is_some_and(|outbox| outbox.knows_store(from)) {
            return;
        }
        // Not before the heartbeat is here: the support lasts at least as long as the other store
        // believes.
        let now = self.clock.now();
        let mut promises = self.promises.lock();
        match heartbeat {
            LivenessMessage::Alive { start, sent } => {
                let number = promises.on_heartbeat(from.0, start, now);
                drop(promises);
                if let Some(number) = number {
                    self.send(from, LivenessMessage::Supported { start, sent, number });
                }
            }
            LivenessMessage::Supported { start, sent, number } => {
                promises.on_heartbeat_reply(from.0, start, sent, number, now);
            }
            LivenessMessage::Missed => promises.add_recipient(from.0, now),
            LivenessMessage::Full => self.space.hear(from, now),
        }
    }

    pub fn send(&self, to: StoreId, heartbeat: LivenessMessage) {
        let Some(outbox) = self.outbox.upgrade() else { return };
        let address = Address::of_stores(self.store, to);
        outbox.send(Envelope { address, content: Content::Liveness(heartbeat) });
    }

    /// Whether a store-liveness heartbeat may begin its way through the workers: none is on its
    /// way.
    pub fn begin(&self) -> bool {
        !self.in_flight.swap(true, Ordering::AcqRel)
    }

    /// Sends the heartbeat that began at `now` to every store that wants it.
    pub fn finish(&self, now: Time) {
        let (start, wanted): (u64, Vec<_>) = {
            let promises = self.promises.lock();
            (promises.start(), promises.recipients().collect())
        };
        for store in wanted {
            self.send(StoreId(store), LivenessMessage::Alive { start, sent: now });
        }
        self.in_flight.store(false, Ordering::Release);
    }

    /// Asks for store-liveness heartbeats that are missed here. Returns the stores from or for
    /// which support was withdrawn since the last call, and those that are back: quiescent regions
    /// with a replica there are to check whether they can stay so.
    pub fn poll(&self, now: Time) -> Vec<StoreId> {
        let news = self.promises.lock().take_changes(now);
        for store in news.missed {
            self.send(StoreId(store), LivenessMessage::Missed);
        }
        news.changed.into_iter().map(StoreId).collect()
    }

    /// When [`poll`](Self::poll) has something to say again, if no store says anything until then.
    /// Before the next heartbeat, it is that a store has fallen silent.
    pub fn next_check(&self) -> Option<Time> {
        self.promises.lock().next_change()
    }

    /// The epoch of this store's support for another, while it holds. Asking does not renew it.
    pub fn granted_epoch(&self, store: StoreId, now: Time) -> Option<u64> {
        self.promises.lock().granted_epoch(store.0, now)
    }

    /// The stores that get this store's heartbeats and reply to them.
    pub fn live_recipients(&self) -> Vec<StoreId> {
        let promises = self.promises.lock();
        promises.recipients().filter(|it| !promises.has_fallen_silent(*it)).map(StoreId).collect()
    }

    /// Whether another store does not respond any more, as of the last check. It is sent
    /// store-liveness heartbeats from now on.
    pub fn is_silent(&self, now: Time, store: StoreId) -> bool {
        self.promises.lock().check_silence(store.0, now)
    }

    /// The same for a store that is sent store-liveness heartbeats already.
    pub fn has_fallen_silent(&self, store: StoreId) -> bool {
        self.promises.lock().has_fallen_silent(store.0)
    }
}

impl Liveness for StoreLiveness {
    fn node(&self) -> u64 {
        self.store.0
    }

    fn support_for(&self, node: u64, now: Time) -> Option<u64> {
        self.promises.lock().support_for(node, now)
    }

    fn support_status(&self, given: Support, now: Time) -> SupportStatus {
        self.promises.lock().support_status(given, now)
    }

    fn last_acked(&self, got: Support) -> Option<Time> {
        self.promises.lock().last_acked(got)
    }
}
