//! Store liveness: the heartbeats that stores exchange in place of those of quiescent regions. See
//! `docs/design/quiescence.md`. A store announces a full disk in the same way: see
//! [`crate::health::disk_full`].
//!
//! The protocol itself is in [`SupportTracker`]. This module gives it a clock, a lock and a
//! connection to the other stores. Store-liveness heartbeats are handled and answered on the thread
//! that received them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use esker_model::{Clock, StoreId};
use esker_raft::{Liveness, Support, SupportStatus, SupportTracker, Time};
use parking_lot::Mutex;

use crate::envelope::{Address, Content, Envelope};
use crate::health::disk_full::DiskFullTracker;
use crate::router::outbox::Outbox;

/// A store-liveness message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LivenessMessage {
    /// A heartbeat: the sender is alive, and so are the leaders on it.
    Alive {
        /// Identifies the sender's current run. Later starts have higher numbers.
        start: u64,
        /// When this was sent, by the sender's clock.
        sent: Time,
    },
    /// The reply to a heartbeat. For one election timeout from that heartbeat's arrival, no replica
    /// on the sender that supports a leader on the receiver votes for another.
    Supported {
        /// Echoed from the heartbeat.
        start: u64,
        /// Echoed from the heartbeat.
        sent: Time,
        /// The support epoch. It stays the same for as long as the support is not withdrawn.
        number: u64,
    },
    /// Asks for heartbeats. Leaders on the receiver want to quiesce with followers on the sender,
    /// which has had no heartbeat from it.
    Missed,
    /// The sender's disk is full.
    Full,
}

/// Sends and receives one store's liveness messages.
pub struct StoreLiveness {
    store: StoreId,
    clock: Arc<dyn Clock>,
    /// A weak reference, so that handles which outlive the store do not keep the outbox alive. The
    /// workers own it.
    outbox: Weak<dyn Outbox>,
    /// Whether a heartbeat is currently passing through the workers.
    in_flight: AtomicBool,
    /// The support exchanged with other stores. It holds only stores that the cluster knows.
    promises: Mutex<SupportTracker>,
    space: Arc<DiskFullTracker>,
}

impl std::fmt::Debug for StoreLiveness {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the liveness of store {}", self.store)
    }
}

impl StoreLiveness {
    /// The state of a store that starts now: see [`SupportTracker::new`].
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

    /// Handles a message from another store.
    pub fn take(&self, from: StoreId, heartbeat: LivenessMessage) {
        if !self.outbox.upgrade().is_some_and(|outbox| outbox.knows_store(from)) {
            return;
        }
        // Read the clock only after the heartbeat has arrived, so that the support lasts at least
        // as long as the other store believes.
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

    /// Starts a heartbeat's pass through the workers. Returns false if one is already in progress.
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

    /// Asks other stores for the heartbeats that are missing here. Returns the stores from or for
    /// which support was withdrawn since the last call, and those that have returned. Quiescent
    /// regions with a replica on such a store must check whether they can stay quiescent.
    pub fn poll(&self, now: Time) -> Vec<StoreId> {
        let news = self.promises.lock().take_changes(now);
        for store in news.missed {
            self.send(StoreId(store), LivenessMessage::Missed);
        }
        news.changed.into_iter().map(StoreId).collect()
    }

    /// When [`poll`](Self::poll) will next have a result if no message arrives. Between heartbeats,
    /// that result is that a store has fallen silent.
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

    /// Whether another store had stopped responding at the last check. From now on, that store is
    /// sent heartbeats.
    pub fn is_silent(&self, now: Time, store: StoreId) -> bool {
        self.promises.lock().check_silence(store.0, now)
    }

    /// Like `is_silent`, but does not start sending heartbeats to the store.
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
