//! Lock wait queues: the requests that wait for the lock of a key, the oldest transaction first.
//!
//! A waiter is not granted a lock here. It is woken, and its request is decided again. It keeps its
//! place until that request ends, and younger transactions queue behind it even while the key is
//! free. The queues do not survive a leader change: the waiters are redirected to the next leader,
//! where their ages give them the same order.
//!
//! A prewrite with operands waits as an *adder*. Adders do not exclude each other, so they queue only
//! behind other kinds of waiters, and are all woken together.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use esker_model::Timestamp;
use esker_rpc::proto::deadlock::WaitForEntry;
use esker_rpc::proto::kvrpcpb::Deadlock;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::key::{self, Key};
use super::latches::hash;

/// The maximum number of waiting requests on one store. Further ones get the error `locked` at
/// once.
pub(super) const MAX_WAITERS: usize = 1 << 14;

/// A waiter that was woken and left without the lock has usually met a conflict. The others wait
/// this long for it to come back with a later timestamp.
const WAKE_UP_DELAY: Duration = Duration::from_millis(20);

/// How often a waiter checks whether this store still leads its region.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The start timestamp of a waiter's transaction, and a number that distinguishes its requests.
type Age = (Timestamp, u64);

#[derive(Default)]
pub(super) struct WaitQueues {
    /// Keyed by stored key, which in a [side queue](Waiter::join_side) is followed by the holder. No
    /// queue is empty.
    queues: Mutex<BTreeMap<Bytes, Queue>>,
    /// The number of waiters in all queues.
    count: AtomicUsize,
    numbers: AtomicU64,
    /// Notified when a waiter joins that may be part of a deadlock.
    pub joined: Notify,
}

struct Queue {
    plain: Bytes,
    /// The transaction that holds the lock. If there is none, the first waiter has been woken, or
    /// is about to be.
    holder: Option<Timestamp>,
    waiters: BTreeMap<Age, Arc<WaiterState>>,
}

/// The part of a waiter that other requests can see.
struct WaiterState {
    since: Instant,
    /// The start of the wait by the wall clock, in milliseconds since 1970.
    since_ms: u64,
    /// Whether this is its transaction's first lock, in which case nobody can be waiting for it.
    is_first: bool,
    is_adder: bool,
    /// As in [`WaitForEntry`].
    tenant: u64,
    signal: Mutex<Signal>,
    wakeup: Notify,
}

#[derive(Default)]
enum Signal {
    #[default]
    None,
    Released,
    /// The preceding waiter has left, and this one may proceed from the given time.
    Passed(Instant),
    Deadlock(Box<Deadlock>),
}

/// One request that may wait. It leaves its queue when it is dropped.
pub(super) struct Waiter {
    waits: Arc<WaitQueues>,
    age: Age,
    state: Arc<WaiterState>,
    /// The stored key whose queue it has joined.
    key: Mutex<Option<Bytes>>,
}

/// Why a wait is over.
pub(super) enum Woken {
    /// The request must be decided again.
    Again,
    Deadlock(Box<Deadlock>),
}

impl WaiterState {
    fn wake(&self, signal: Signal) {
        let mut known = self.signal.lock();
        if !matches!(*known, Signal::Deadlock(_)) {
            *known = signal;
            self.wakeup.notify_one();
        }
    }
}

impl Queue {
    fn wake_first(&self, signal: Signal) {
        if let Some(first) = self.waiters.values().next() {
            first.wake(signal);
        }
    }

    fn wake_adders(&self) {
        self.waiters.values().filter(|it| it.is_adder).for_each(|it| it.wake(Signal::Released));
    }

    fn set_holder(&mut self, holder: Option<Timestamp>) {
        if self.holder.is_some() && self.holder != holder {
            self.wake_adders();
        }
        match (std::mem::replace(&mut self.holder, holder), holder) {
            (Some(_), None) => self.wake_first(Signal::Released),
            // Wake the new holder's other requests: a retry may be waiting beside the request that
            // got the lock.
            (before, Some(holder)) if before != Some(holder) => {
                for (_, own) in self.waiters.range((holder, 0)..=(holder, u64::MAX)) {
                    own.wake(Signal::Released);
                }
            }
            _ => {}
        }
    }
}

impl WaitQueues {
    /// Creates a waiter for a transaction's request. It is in no queue yet.
    pub fn waiter(
        self: &Arc<Self>,
        start_ts: Timestamp,
        is_first: bool,
        since_ms: u64,
        tenant: u64,
    ) -> Arc<Waiter> {
        self.new_waiter(start_ts, (is_first, false), since_ms, tenant)
    }

    /// Like [`waiter`](Self::waiter), for a prewrite with operands.
    pub fn adder(
        self: &Arc<Self>,
        start_ts: Timestamp,
        is_first: bool,
        since_ms: u64,
        tenant: u64,
    ) -> Arc<Waiter> {
        self.new_waiter(start_ts, (is_first, true), since_ms, tenant)
    }

    fn new_waiter(
        self: &Arc<Self>,
        start_ts: Timestamp,
        (is_first, is_adder): (bool, bool),
        since_ms: u64,
        tenant: u64,
    ) -> Arc<Waiter> {
        let (signal, wakeup) = Default::default();
        let state = Arc::new(WaiterState {
            since: Instant::now(),
            since_ms,
            is_first,
            is_adder,
            tenant,
            signal,
            wakeup,
        });
        let age = (start_ts, self.numbers.fetch_add(1, SeqCst));
        Arc::new(Waiter { waits: self.clone(), age, state, key: Mutex::new(None) })
    }

    /// Records a command's changes to locks. The command must still hold their latches.
    pub fn holders_changed(&self, holders: &[(Bytes, Option<Timestamp>)]) {
        if self.count.load(SeqCst) == 0 {
            return;
        }
        let mut queues = self.queues.lock();
        for (key, holder) in holders {
            if let Some(queue) = queues.get_mut(key) {
                queue.set_holder(*holder);
            }
            let above = queues.range_mut::<Bytes, _>((Bound::Excluded(key), Bound::Unbounded));
            for (_, side) in above.take_while(|(side, _)| side.starts_with(key)) {
                side.set_holder(None);
            }
        }
    }

    /// Wakes the requests that wait for a transaction which is releasing a range lock. Those that wait
    /// for another of its locks join their queues again. The command must hold its region's latch.
    pub fn released(&self, holder: Timestamp) {
        for queue in self.queues.lock().values_mut().filter(|it| it.holder == Some(holder)) {
            queue.set_holder(None);
        }
    }

    /// Checks the invariants of `queues` and `count`, in debug builds.
    fn check_invariants(&self, queues: &BTreeMap<Bytes, Queue>) {
        debug_assert!(queues.values().all(|queue| !queue.waiters.is_empty()), "a queue is empty");
        debug_assert_eq!(
            queues.values().map(|queue| queue.waiters.len()).sum::<usize>(),
            self.count.load(SeqCst)
        );
        debug_assert!(self.count.load(SeqCst) <= MAX_WAITERS);
    }

    /// The edges of the wait-for graph on this store.
    pub fn entries(&self) -> Vec<WaitForEntry> {
        let mut entries = Vec::new();
        for queue in self.queues.lock().values() {
            let Some(holder) = queue.holder else { continue };
            let others = queue.waiters.iter().filter(|((start_ts, _), _)| *start_ts != holder);
            entries.extend(others.map(|((start_ts, _), state)| WaitForEntry {
                txn: start_ts.0,
                wait_for_txn: holder.0,
                key_hash: hash(&queue.plain),
                key: queue.plain.clone(),
                wait_time: state.since.elapsed().as_millis() as u64,
                // The last wait of a cycle is refused, and that must be an adder's. Adders that hold
                // one counter and wait for another would otherwise defeat a locker of both every time.
                since_us: if state.is_adder { u64::MAX } else { state.since_ms * 1_000 },
                tenant: state.tenant,
                ..WaitForEntry::default()
            }));
        }
        entries.sort_unstable_by_key(|entry| (entry.since_us, entry.txn, entry.key_hash));
        entries
    }

    /// The start of the oldest wait that may be part of a deadlock.
    pub fn oldest_wait_start(&self) -> Option<Instant> {
        let queues = self.queues.lock();
        let states = queues.values().flat_map(|queue| queue.waiters.values());
        states.filter(|state| !state.is_first).map(|state| state.since).min()
    }

    /// Aborts the wait that `entry` describes. Returns false if it has already ended.
    pub fn abort_wait(&self, entry: &WaitForEntry, deadlock: Deadlock) -> bool {
        let (queues, start_ts) = (self.queues.lock(), Timestamp(entry.txn));
        let stored = esker_model::memcomparable::encode(&entry.key);
        let holder = Timestamp(entry.wait_for_txn);
        let both = [queues.get(&stored), queues.get(&key::at(&stored, holder)[..])];
        let mut held = both.into_iter().flatten().filter(|queue| queue.holder == Some(holder));
        let waiter = held.find_map(|queue| {
            queue.waiters.range((start_ts, 0)..=(start_ts, u64::MAX)).next_back()
        });
        waiter.map(|(_, state)| state.wake(Signal::Deadlock(Box::new(deadlock)))).is_some()
    }
}

impl Waiter {
    /// Whether an older transaction waits for this key.
    pub fn is_behind_others(&self, key: &Key) -> bool {
        self.waits.count.load(SeqCst) > 0
            && self.waits.queues.lock().get(&key.stored).is_some_and(|queue| {
                let mut older = queue.waiters.range(..(self.age.0, 0));
                older.any(|(_, other)| !(other.is_adder && self.state.is_adder))
            })
    }

    /// Joins the queue of a key whose lock `holder` has. The caller must hold the key's latch,
    /// unless it is an adder, which may then miss a release.
    /// Returns `false` if [`MAX_WAITERS`] requests are already waiting.
    pub fn join(&self, key: &Key, holder: Option<Timestamp>) -> bool {
        assert_ne!(holder, Some(self.age.0), "a transaction does not wait for itself");
        let (mut queues, mut at) = (self.waits.queues.lock(), self.key.lock());
        if let Some(other) = at.take_if(|at| *at != key.stored) {
            self.leave(&mut queues, &other);
        }
        if at.is_none() {
            if self.waits.count.load(SeqCst) >= MAX_WAITERS {
                return false;
            }
            self.waits.count.fetch_add(1, SeqCst);
            *at = Some(key.stored.clone());
            metrics::counter!("esker_txn_lock_waits_total").increment(1);
        }
        *self.state.signal.lock() = Signal::None;
        let new = || Queue { plain: key.plain.clone(), holder, waiters: BTreeMap::new() };
        let queue = queues.entry(key.stored.clone()).or_insert_with(new);
        queue.waiters.insert(self.age, self.state.clone());
        if !self.state.is_adder {
            queue.set_holder(holder);
            // The older waiters have left in the meantime.
            if holder.is_none() && queue.waiters.keys().next() == Some(&self.age) {
                self.state.wake(Signal::Released);
            }
        } else if queue.waiters.values().all(|waiter| waiter.is_adder) {
            // What an adder has seen may be outdated, so other waiters must not depend on it.
            queue.holder = holder.or(queue.holder);
        }
        if !self.state.is_first {
            self.waits.joined.notify_one();
        }
        self.waits.check_invariants(&queues);
        true
    }

    /// Like [`join`](Self::join), for a wait that involves a range. A key may then be held by several
    /// transactions at once, so the waiters for each have a queue of their own.
    pub fn join_side(&self, key: &Key, holder: Timestamp) -> bool {
        self.join(&Key { plain: key.plain.clone(), stored: key.at(holder).into() }, Some(holder))
    }

    fn leave(&self, queues: &mut BTreeMap<Bytes, Queue>, key: &Bytes) {
        let queue = queues.get_mut(key).expect("a waiter's queue exists");
        let was_first = queue.waiters.keys().next() == Some(&self.age);
        let removed = queue.waiters.remove(&self.age);
        assert!(removed.is_some(), "a waiter is in the queue of its key");
        self.waits.count.fetch_sub(1, SeqCst);
        if queue.waiters.is_empty() {
            queues.remove(key);
        } else if was_first && queue.holder.is_none() {
            let was_released = matches!(*self.state.signal.lock(), Signal::Released);
            let pause =
                if was_released && !self.state.is_adder { WAKE_UP_DELAY } else { Duration::ZERO };
            queue.wake_first(Signal::Passed(Instant::now() + pause));
        }
        self.waits.check_invariants(queues);
    }

    /// Waits for this request's turn, but not past `until`, and only while the region has not
    /// moved.
    pub async fn wait(&self, until: Instant, has_moved: impl Fn() -> bool) -> Woken {
        loop {
            let until = match &*self.state.signal.lock() {
                Signal::None => until,
                Signal::Released => return Woken::Again,
                Signal::Passed(from) => until.min(*from),
                Signal::Deadlock(deadlock) => return Woken::Deadlock(deadlock.clone()),
            };
            let now = Instant::now();
            if until <= now || has_moved() {
                return Woken::Again;
            }
            let _ =
                timeout_at(until.min(now + LEADER_CHECK_INTERVAL), self.state.wakeup.notified())
                    .await;
        }
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        if let Some(key) = self.key.get_mut().take() {
            self.leave(&mut self.waits.queues.lock(), &key);
        }
    }
}
