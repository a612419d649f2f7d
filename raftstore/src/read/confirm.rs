//! Quorum confirmation: a leader proves, without trusting any clock, that it still led when a read began.
//!
//! A lease is not such a proof, because the clocks of a paused virtual machine stand still while the
//! others elect a new leader. So a read under a lease also needs a majority to have been in the leader's
//! term at some moment *after the read began*. Any of these shows that:
//!
//! | evidence | covers |
//! |---|---|
//! | replies to Raft messages that were sent later | one region, at no cost |
//! | replies to later store-liveness heartbeats, in the same support epochs | all quiescent regions, at no cost |
//! | a later [round](rounds) | the regions that it names, and all quiescent ones |
//!
//! A round is one message to another store and its reply, for all reads that wait. The other store
//! replies from the terms that its replicas publish, so no region wakes. A read that no round confirms
//! falls back to ReadIndex. The store's clock only orders its own events here: its speed is irrelevant.

mod message;
mod rounds;

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};
use std::time::Duration;

use esker_model::{Clock, StoreId};
use esker_mutants::bug;
use esker_raft::{Liveness as _, Support, Term, Time};
use parking_lot::Mutex;
use tokio::sync::oneshot;

pub use self::message::{ConfirmMessage, LeaderClaim};
use self::rounds::{Outputs, Rounds};
use super::{ReadDelegate, ReadDelegates};
use crate::envelope::{Address, Content, Envelope};
use crate::quiesce::liveness::StoreLiveness;
use crate::router::outbox::Outbox;
use crate::worker::wakeup::Wakeup;

/// What a leader relies on to serve a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMode {
    /// A majority's reply after the read began.
    Quorum,
    /// A majority's recent promise to elect nobody else, which is only as good as the clocks.
    Lease,
}

/// The moment at which a read began. Only evidence from after it confirms the read.
#[derive(Clone, Copy, Debug)]
pub struct ReadStart {
    pub(crate) time: Time,
    /// The first round that begins after this moment.
    pub(crate) round: u64,
    pub(crate) mode: ReadMode,
}

impl ReadStart {
    /// This read's start, moved back to a moment from which any confirmation serves it.
    #[must_use]
    pub fn backdated_to(self, earlier: ReadStart) -> ReadStart {
        ReadStart { mode: self.mode, ..earlier }
    }
}

/// The confirmation rounds of one store, both those that it begins and those that it replies to.
pub(crate) struct Confirmer {
    store: StoreId,
    clock: Arc<dyn Clock>,
    /// Weak, so that a handle to a store that has ended does not keep its transport.
    outbox: Weak<dyn Outbox>,
    delegates: Arc<ReadDelegates>,
    liveness: Arc<StoreLiveness>,
    /// Wakes the worker that sends the rounds.
    driver: Arc<Wakeup>,
    /// A copy of the next round's number, which readers take without the lock.
    next_round: AtomicU64,
    rounds: Mutex<Rounds>,
}

impl Confirmer {
    /// For the start number `start` of a store. A round without enough replies ends after `timeout`.
    pub fn new(
        (store, start): (StoreId, u64),
        timeout: Duration,
        clock: Arc<dyn Clock>,
        outbox: &Arc<dyn Outbox>,
        delegates: Arc<ReadDelegates>,
        liveness: Arc<StoreLiveness>,
        driver: Arc<Wakeup>,
    ) -> Self {
        let (outbox, rounds) = (Arc::downgrade(outbox), Rounds::new(store, start, timeout));
        let (next_round, rounds) = (AtomicU64::new(rounds.next_number()), Mutex::new(rounds));
        Confirmer { store, clock, outbox, delegates, liveness, driver, next_round, rounds }
    }

    /// The present moment.
    pub fn read_start(&self, mode: ReadMode) -> ReadStart {
        ReadStart { time: self.clock.now(), round: self.next_round.load(SeqCst), mode }
    }

    /// Whether no other replica had been elected after this leader's last lease term when the read began.
    pub fn is_confirmed(&self, leader: &ReadDelegate, start: ReadStart) -> bool {
        if bug!(TrustLeaseAcrossPause) {
            return true;
        }
        let after = self.earliest_evidence(leader, start);
        if leader.acked_at() > after || leader.confirmed_round() >= start.round {
            return true;
        }
        // Under load, most reads begin after the newest round. Their replies cannot be here yet, and
        // looking for them takes two locks.
        let has_round = self.next_round.load(SeqCst) > start.round;
        if !has_round && start.mode == ReadMode::Quorum && self.is_recent(start) {
            return false;
        }
        let Some(found) = leader.quiescent_lease.get() else { return false };
        let is_supported = found.is_acked_after(after)
            || has_round && found.lease().has_majority(|it| self.is_supported(it, start));
        // A leader that woke meanwhile may have lost a follower's support without a new epoch.
        is_supported && leader.quiescent_lease.is_kept(&found)
    }

    fn is_recent(&self, start: ReadStart) -> bool {
        self.clock.now() < start.time + rounds::MAX_GATHER_TIME
    }

    /// A majority's replies confirm the read if they are to messages that were sent after this time.
    pub(super) fn earliest_evidence(&self, leader: &ReadDelegate, start: ReadStart) -> Time {
        match start.mode {
            ReadMode::Quorum => start.time,
            ReadMode::Lease => Time(start.time.0.saturating_sub(leader.lease_nanos())),
        }
    }

    /// Whether another store has replied to a round after `start`, in this epoch of its support.
    pub(super) fn is_supported(&self, support: Support, start: ReadStart) -> bool {
        self.rounds.lock().supported_in(support) >= start.round
    }

    /// Whether that holds, or the store has replied in this epoch to a heartbeat sent after `after`.
    pub(super) fn is_supported_after(
        &self,
        support: Support,
        start: ReadStart,
        after: Time,
    ) -> bool {
        self.liveness.last_acked(support).is_some_and(|sent| sent > after)
            || self.is_supported(support, start)
            || bug!(TrustLeaseAcrossPause)
    }

    /// Has a round confirm a replica that held a lease in `term` after the read began. The channel closes
    /// if none does.
    pub fn confirm(
        &self,
        leader: &Arc<ReadDelegate>,
        term: Term,
        start: ReadStart,
    ) -> oneshot::Receiver<()> {
        let (waiter, confirmed) = oneshot::channel();
        let is_due = self.rounds.lock().add_read(leader, term, start.round, waiter);
        if is_due {
            self.driver.wake();
        }
        confirmed
    }

    /// Begins a round with every store that supports a leader here, and names these leaders in it. The
    /// channel closes when all of those stores have replied, or the round has timed out.
    pub fn confirm_store(&self, leaders: &[(Arc<ReadDelegate>, Term)]) -> oneshot::Receiver<()> {
        let (waiter, ended) = oneshot::channel();
        let stores = self.liveness.live_recipients();
        if self.rounds.lock().add_store_check(leaders, stores, waiter) {
            self.driver.wake();
        }
        ended
    }

    /// Takes another store's request or reply, on the thread that received it.
    pub fn take(&self, from: StoreId, message: ConfirmMessage) {
        let Some(outbox) = self.outbox.upgrade().filter(|outbox| outbox.knows_store(from)) else {
            return;
        };
        let now = self.clock.now();
        match message {
            ConfirmMessage::Request { round, claims } => {
                let is_followed = |claim: &&LeaderClaim| {
                    self.delegates.get(claim.region).is_some_and(|replica| {
                        replica.peer() == claim.follower && replica.term() <= claim.term
                    })
                };
                let regions = claims.iter().filter(is_followed).map(|it| it.region).collect();
                // Unlike a heartbeat, a round does not renew the support. Otherwise a store with a hung
                // worker would keep that worker's regions for as long as others are read.
                let support_epoch = self.liveness.granted_epoch(from, now);
                let reply = ConfirmMessage::Reply { round, support_epoch, regions };
                outbox.send(self.envelope(from, reply));
            }
            ConfirmMessage::Reply { round, support_epoch, regions } => {
                let mut outputs = Outputs::default();
                let reply = (round, support_epoch, regions.as_slice());
                let is_due = self.rounds.lock().on_reply(now, from, reply, &mut outputs);
                self.deliver(outputs);
                // The worker sends the next round. Between stores of one process, sending it from here
                // would recurse for as long as reads keep coming.
                if is_due {
                    self.driver.wake();
                }
            }
        }
    }

    fn envelope(&self, to: StoreId, message: ConfirmMessage) -> Envelope {
        let address = Address::of_stores(self.store, to);
        Envelope { address, content: Content::Confirm(Box::new(message)) }
    }

    /// Called without the lock, because a store in this process replies before `send` returns.
    fn deliver(&self, Outputs { requests, confirmed }: Outputs) {
        for waiter in confirmed {
            let _ = waiter.send(());
        }
        if !requests.is_empty()
            && let Some(outbox) = self.outbox.upgrade()
        {
            let envelopes = requests.into_iter().map(|(to, request)| self.envelope(to, request));
            outbox.send_all(&mut envelopes.collect());
        }
    }
}

/// The part of the first worker that sends the rounds. Dropping it releases all reads that wait.
pub(crate) struct RoundDriver {
    confirmer: Arc<Confirmer>,
    deadline: Option<Time>,
}

impl RoundDriver {
    pub fn new(confirmer: Arc<Confirmer>) -> Self {
        RoundDriver { confirmer, deadline: None }
    }

    /// When [`tick`](Self::tick) has something to do without a wake-up.
    pub fn deadline(&self) -> Option<Time> {
        self.deadline
    }

    /// Sends the round that is due, and acts on replies that are late.
    pub fn tick(&mut self, now: Time) {
        let mut outputs = Outputs::default();
        {
            let mut rounds = self.confirmer.rounds.lock();
            self.deadline = rounds.tick(now, &mut outputs);
            // Before the requests leave: a read that begins after they have left needs a later round.
            self.confirmer.next_round.store(rounds.next_number(), SeqCst);
        }
        self.confirmer.deliver(outputs);
    }
}

impl Drop for RoundDriver {
    fn drop(&mut self) {
        self.confirmer.rounds.lock().close();
    }
}
