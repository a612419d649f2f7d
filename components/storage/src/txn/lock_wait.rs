//! Lock wait queues: the requests that wait for the lock of a key, the oldest transaction first.
//!
//! A waiter is given no lock here. It is woken, and its request is decided again. It keeps its place until that
//! request ends, and while the key is free, younger transactions queue behind it. Nothing of this outlives a
//! leader: its waiters are sent to the next one, where their age gives them the same order.

use std::collections::{BTreeMap, HashMap};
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

use super::key::Key;
use super::latches::hash;

/// Requests that wait on one store. A further one gets the error `locked` at once.
pub(super) const MAX_WAITERS: usize = 1 << 14;

/// A waiter that was woken and went without the lock has met a conflict, as a rule. So long the others wait for
/// it to come back with a later timestamp.
const WAKE_UP_DELAY: Duration = Duration::from_millis(20);

/// How often a waiter checks whether its region is still led here.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The start of a waiter's transaction, and a number that tells its requests apart.
type Age = (Timestamp, u64);

#[derive(Default)]
pub(super) struct WaitQueues {
    /// By stored key. No queue is empty.
    queues: Mutex<HashMap<Bytes, Queue>>,
    /// The waiters in all queues.
    count: AtomicUsize,
    numbers: AtomicU64,
    /// Notified when a waiter comes that may be in a deadlock.
    pub joined: Notify,
}

struct Queue {
    plain: Bytes,
    /// While there is none, the first waiter has been woken, or is about to be.
    holder: Option<Timestamp>,
    waiters: BTreeMap<Age, Arc<WaiterState>>,
}

/// What others know of a waiter.
struct WaiterState {
    since: Instant,
    /// The same by the wall clock, in milliseconds since 1970.
    since_ms: u64,
    /// Its transaction has no lock yet, so nobody waits for it.
    is_first: bool,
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
    /// The waiter before it has left: it is its turn from this time on.
    Passed(Instant),
    Deadlock(Box<Deadlock>),
}

/// One request. It leaves its queue when this is dropped.
pub(super) struct Waiter {
    waits: Arc<WaitQueues>,
    age: Age,
    state: Arc<WaiterState>,
    /// The stored key in whose queue it is.
    key: Mutex<Option<Bytes>>,
}

/// Why a wait is over.
pub(super) enum Woken {
    /// The request is to be decided again.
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

    fn set_holder(&mut self, holder: Option<Timestamp>) {
        match (std::mem::replace(&mut self.holder, holder), holder) {
            (Some(_), None) => self.wake_first(Signal::Released),
            // A request that was repeated waits beside the one that has got the lock.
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
    /// A request of a transaction, which is in no queue yet.
    pub fn waiter(
        self: &Arc<Self>,
        start_ts: Timestamp,
        is_first: bool,
        since_ms: u64,
        tenant: u64,
    ) -> Arc<Waiter> {
        let (signal, wakeup) = Default::default();
        let state = Arc::new(WaiterState {
            since: Instant::now(),
            since_ms,
            is_first,
            tenant,
            signal,
            wakeup,
        });
        let age = (start_ts, self.numbers.fetch_add(1, SeqCst));
        Arc::new(Waiter { waits: self.clone(), age, state, key: Mutex::new(None) })
    }

    /// Takes what a command has done to locks, while it still has their latches.
    pub fn holders_changed(&self, holders: &[(Bytes, Option<Timestamp>)]) {
        if self.count.load(SeqCst) == 0 {
            return;
        }
        let mut queues = self.queues.lock();
        for (key, holder) in holders {
            if let Some(queue) = queues.get_mut(key) {
                queue.set_holder(*holder);
            }
        }
    }

    /// Checks the invariants of `queues` and `count`, in debug builds.
    fn check_invariants(&self, queues: &HashMap<Bytes, Queue>) {
        debug_assert!(queues.values().all(|queue| !queue.waiters.is_empty()), "a queue is empty");
        debug_assert_eq!(
            queues.values().map(|queue| queue.waiters.len()).sum::<usize>(),
            self.count.load(SeqCst)
        );
        debug_assert!(self.count.load(SeqCst) <= MAX_WAITERS);
    }

    /// Which transaction waits for which.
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
                since_us: state.since_ms * 1_000,
                tenant: state.tenant,
                ..WaitForEntry::default()
            }));
        }
        entries.sort_unstable_by_key(|entry| (entry.since_us, entry.txn, entry.key_hash));
        entries
    }

    /// Since when the longest of the waits lasts that may be in a deadlock.
    pub fn oldest_wait_start(&self) -> Option<Instant> {
        let queues = self.queues.lock();
        let states = queues.values().flat_map(|queue| queue.waiters.values());
        states.filter(|state| !state.is_first).map(|state| state.since).min()
    }

    /// Ends the wait of an entry, if it still is one. Returns whether it was.
    pub fn abort_wait(&self, entry: &WaitForEntry, deadlock: Deadlock) -> bool {
        let (queues, start_ts) = (self.queues.lock(), Timestamp(entry.txn));
        let queue = queues.get(&esker_model::memcomparable::encode(&entry.key));
        let queue = queue.filter(|queue| queue.holder == Some(Timestamp(entry.wait_for_txn)));
        let waiter = queue.and_then(|queue| {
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
                queue.waiters.first_key_value().is_some_and(|(first, _)| first.0 < self.age.0)
            })
    }

    /// Queues for a key whose latch the caller has, and whose lock this transaction holds. Returns
    /// `false` if [`MAX_WAITERS`] requests wait already.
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
        queue.set_holder(holder);
        // Those that it was to wait for have left meanwhile.
        if holder.is_none() && queue.waiters.keys().next() == Some(&self.age) {
            self.state.wake(Signal::Released);
        }
        if !self.state.is_first {
            self.waits.joined.notify_one();
        }
        self.waits.check_invariants(&queues);
        true
    }

    fn leave(&self, queues: &mut HashMap<Bytes, Queue>, key: &Bytes) {
        let queue = queues.get_mut(key).expect("a waiter's queue exists");
        let was_first = queue.waiters.keys().next() == Some(&self.age);
        let removed = queue.waiters.remove(&self.age);
        assert!(removed.is_some(), "a waiter is in the queue of its key");
        self.waits.count.fetch_sub(1, SeqCst);
        if queue.waiters.is_empty() {
            queues.remove(key);
        } else if was_first && queue.holder.is_none() {
            let was_released = matches!(*self.state.signal.lock(), Signal::Released);
            let pause = if was_released { WAKE_UP_DELAY } else { Duration::ZERO };
            queue.wake_first(Signal::Passed(Instant::now() + pause));
        }
        self.waits.check_invariants(queues);
    }

    /// Waits for its turn, until this time at most, and only for as long as the region has not moved.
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
