//! Lease reads: reads at a leader, on the caller's thread. They are linearizable if the clocks can be
//! trusted, and otherwise once they are [confirmed](super::confirm).
//!
//! The worker that owns a region publishes the end of its leader's lease or, while the region is
//! quiescent, the support on which the lease depends. A read takes the time *first*, then checks
//! the lease, then takes a snapshot of the engine, and finally checks that the lease was not
//! withdrawn and the region's range has not changed. The order matters:
//!
//! - Time before lease: on a transfer, split or step-down, the lease is withdrawn before any other
//!   peer may lead. So a lease that is seen after the time was read was in force at that time.
//! - Snapshot after lease: all writes acknowledged before the read began have been applied here by
//!   then.
//! - Lease and range after snapshot: data leaves a store only after the lease was withdrawn (before
//!   a snapshot is installed) or the descriptor has changed (a split or a removal). A reader may
//!   stall for that long between any two of its steps.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use esker_engine::{Cf, EngineError, KvIter, KvSnapshot};
use esker_model::{Epoch, KeyRange, Region, StoreId};
use esker_raft::{PeerId, QuiescentLease, Term, Time};

use super::notifier::ChangeNotifier;
use super::position::Position;
use super::quiescent_lease::{FoundLease, PublishedQuiescentLease};
use crate::message::RequestContext;
use crate::split::load::{RegionLoad, only};
use crate::split::size::RegionSize;
use crate::state::bounds;

/// The state of one region that its worker publishes to readers on other threads.
#[derive(Debug)]
pub struct ReadDelegate {
    pub(super) descriptor: ArcSwap<Region>,
    /// The end of the lease, in nanoseconds on the store's clock. Zero if there is no lease.
    lease_until: AtomicU64,
    /// The term in which that lease was won.
    lease_term: AtomicU64,
    /// When this leader sent the newest Raft message that a majority has replied to.
    acked_at: AtomicU64,
    /// How many nanoseconds after such a message the promises of all followers still hold.
    lease_nanos: AtomicU64,
    /// The newest round in which a majority has confirmed this leader.
    confirmed_round: AtomicU64,
    /// The replica's term. It is published before any message of that term is sent.
    term: AtomicU64,
    /// The lease that applies while the leader is quiescent.
    pub(super) quiescent_lease: PublishedQuiescentLease,
    peer: AtomicU64,
    /// The store that leads the region, or is about to, as far as this replica knows. Zero if there
    /// is none.
    leader: AtomicU64,
    /// Whether this replica leads.
    leads: AtomicBool,
    /// The bytes and keys that reads have returned since the counters were last taken, whichever
    /// replica led.
    read_bytes: AtomicU64,
    read_keys: AtomicU64,
    load: RegionLoad,
    size: RegionSize,
    pub(super) position: Position,
    /// Notifies watches of changes to the descriptor, the quiescent lease, the leader and the
    /// commit index.
    pub(super) notifier: ChangeNotifier,
}

esker_raft::impl_prefetch!(ReadDelegate);

/// The value of one key as the engine returns it.
pub type Lookup = Result<Option<Vec<u8>>, EngineError>;

/// The kind of lease that a reader found.
enum Lease {
    Published,
    Quiescent(FoundLease),
}

/// A view of a region's data at one moment, linearizable with respect to the request that asked for
/// it. Reads through it are counted, for the load reports to placement.
#[derive(Clone)]
pub struct RegionSnapshot {
    kv: KvSnapshot,
    descriptor: Arc<Region>,
    delegate: Arc<ReadDelegate>,
    term: Option<Term>,
}

/// How the pairs of a range are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanMode {
    /// For a thread that must not block. A step that would take long fails with
    /// [`EngineError::TooManyDeleted`].
    SkipLimited,
    /// A step may take as long as it needs.
    Unlimited,
    /// Bypasses the engine's block cache, for scans so large that they would evict everything else.
    Uncached,
}

/// An iterator over a range of one region, in key order.
pub struct RegionIter {
    iter: KvIter,
    range: KeyRange,
    /// Whether the iteration began at the end of the range.
    is_reverse: bool,
    delegate: Arc<ReadDelegate>,
    keys: u64,
    bytes: u64,
}

impl ReadDelegate {
    pub fn new(descriptor: Arc<Region>, peer: PeerId) -> Self {
        ReadDelegate {
            descriptor: ArcSwap::new(descriptor),
            lease_until: AtomicU64::new(0),
            lease_term: AtomicU64::new(0),
            acked_at: AtomicU64::new(0),
            lease_nanos: AtomicU64::new(0),
            confirmed_round: AtomicU64::new(0),
            // The replica confirms no leader until its worker has published the real term.
            term: AtomicU64::new(u64::MAX),
            quiescent_lease: PublishedQuiescentLease::default(),
            peer: AtomicU64::new(peer.0),
            leader: AtomicU64::new(0),
            leads: AtomicBool::new(false),
            read_bytes: AtomicU64::new(0),
            read_keys: AtomicU64::new(0),
            load: RegionLoad::unknown(),
            size: RegionSize::unknown(),
            position: Position::default(),
            notifier: ChangeNotifier::default(),
        }
    }

    /// The replica's position in the region's log.
    pub fn position(&self) -> &Position {
        &self.position
    }

    /// The id of this replica.
    pub fn peer(&self) -> PeerId {
        PeerId(self.peer.load(Ordering::Relaxed))
    }

    /// The last term in which this replica had a lease.
    pub fn last_lease_term(&self) -> Term {
        Term(self.lease_term.load(Ordering::Acquire))
    }

    /// The estimated size of the region's data on this store.
    pub fn size(&self) -> &RegionSize {
        &self.size
    }

    /// The region's request load on this store.
    pub fn load(&self) -> &RegionLoad {
        &self.load
    }

    pub fn set_descriptor(&self, descriptor: Arc<Region>) {
        self.descriptor.store(descriptor);
        self.notifier.changed();
    }

    pub fn descriptor(&self) -> Arc<Region> {
        self.descriptor.load_full()
    }

    pub fn set_leader(&self, store: Option<StoreId>) {
        self.leader.store(store.map_or(0, |store| store.0), Ordering::Relaxed);
        self.notifier.changed();
    }

    /// The store that leads the region, as far as this replica knows.
    pub fn leader(&self) -> Option<StoreId> {
        Some(StoreId(self.leader.load(Ordering::Relaxed))).filter(|store| store.0 != 0)
    }

    pub fn set_leads(&self, leads: bool) {
        self.leads.store(leads, Ordering::Relaxed);
        self.notifier.changed();
    }

    /// Whether this replica leads the region.
    pub fn leads(&self) -> bool {
        self.leads.load(Ordering::Relaxed)
    }

    /// Publishes the lease. Only the region's worker calls this, after withdrawing the lease of any
    /// earlier term.
    pub fn publish_lease(&self, term: Term, until: Time) {
        assert!(self.last_lease_term() <= term, "the term of a lease must not fall");
        self.lease_term.store(term.0, Ordering::Release);
        self.lease_until.store(until.0, Ordering::Release);
    }

    /// Publishes the acknowledgements behind the lease. Call it after publishing the lease itself,
    /// so that a reader that sees evidence of a term also sees that term.
    pub(crate) fn publish_acks(&self, acked_at: Time, lease: Duration) {
        let nanos = u64::try_from(lease.as_nanos()).unwrap_or(u64::MAX);
        // Store the length first, because a newer reply may have come with a shorter promise.
        self.lease_nanos.store(nanos, Ordering::Release);
        self.acked_at.store(acked_at.0, Ordering::Release);
    }

    pub(super) fn acked_at(&self) -> Time {
        Time(self.acked_at.load(Ordering::Acquire))
    }

    pub(super) fn lease_nanos(&self) -> u64 {
        self.lease_nanos.load(Ordering::Acquire)
    }

    pub(super) fn confirmed_round(&self) -> u64 {
        self.confirmed_round.load(Ordering::Acquire)
    }

    pub(super) fn set_confirmed_round(&self, round: u64) {
        self.confirmed_round.fetch_max(round, Ordering::AcqRel);
    }

    pub(super) fn term(&self) -> Term {
        Term(self.term.load(Ordering::Acquire))
    }

    pub(crate) fn publish_term(&self, term: Term) {
        self.term.store(term.0, Ordering::Release);
    }

    pub(crate) fn has_quiescent_lease(&self) -> bool {
        self.quiescent_lease.get().is_some()
    }

    /// The term of the lease that is in force at `now`. Callers use it to keep state from one term
    /// out of another.
    pub fn lease_term(&self, now: Time) -> Option<Term> {
        let before = self.lease_term.load(Ordering::Acquire);
        let holds = self.holds_lease(now);
        let after = self.lease_term.load(Ordering::Acquire);
        (holds && before == after).then_some(Term(after))
    }

    pub fn withdraw_lease(&self) {
        self.lease_until.store(0, Ordering::Release);
        self.acked_at.store(0, Ordering::Release);
        if self.quiescent_lease.clear() {
            self.notifier.changed();
        }
    }

    /// Publishes or clears the quiescent lease. Only the region's worker calls this.
    pub fn set_quiescent_lease(&self, quiescent_lease: Option<QuiescentLease>) {
        if self.quiescent_lease.set(quiescent_lease) {
            self.notifier.changed();
        }
    }

    pub fn holds_lease(&self, now: Time) -> bool {
        self.lease(now).is_some()
    }

    fn lease(&self, now: Time) -> Option<Lease> {
        if now.0 < self.lease_until.load(Ordering::Acquire) {
            return Some(Lease::Published);
        }
        let lease = self.quiescent_lease.get()?;
        lease.holds(now).then_some(Lease::Quiescent(lease))
    }

    /// Counts one read. `asked` returns the range that it covered.
    fn count_read(&self, keys: u64, bytes: u64, asked: impl FnOnce() -> KeyRange) {
        self.read_keys.fetch_add(keys, Ordering::Relaxed);
        self.read_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.load.count(bytes, asked);
    }

    /// Bytes and keys read since the last call.
    pub fn take_read_load(&self) -> (u64, u64) {
        (self.read_bytes.swap(0, Ordering::Relaxed), self.read_keys.swap(0, Ordering::Relaxed))
    }

    /// Whether the lease that a reader found has not been withdrawn. A lease is published again
    /// only in a later term, or while its leader still leads and has kept its data.
    ///
    /// A reader checks this after taking its view. A view that lacks data was taken after the data
    /// left, and the data left after the lease was withdrawn. So the reader sees either the
    /// withdrawal or the lease of a later term.
    ///
    /// Store liveness sustains a lease only while the leader is quiescent. So a leader that woke
    /// meanwhile may not have had that lease.
    fn kept_lease(&self, lease: &Lease, term: u64) -> bool {
        let is_there = match lease {
            Lease::Published => self.lease_until.load(Ordering::Acquire) != 0,
            Lease::Quiescent(lease) => self.quiescent_lease.is_kept(lease),
        };
        is_there && self.lease_term.load(Ordering::Acquire) == term
    }

    /// Runs `read`, and returns its result if the region's lease and range held until it finished.
    fn under_lease<T>(
        &self,
        context: &RequestContext,
        now: Time,
        read: impl FnOnce(&Arc<Region>) -> T,
    ) -> Option<T> {
        if context.peer.is_some_and(|peer| peer != self.peer()) {
            return None;
        }
        self.led(now, Some(context.epoch), read)
    }

    /// Runs `read` under the lease, for any peer. If `epoch` is given, the region's range must
    /// match it.
    pub(super) fn led<T>(
        &self,
        now: Time,
        epoch: Option<Epoch>,
        read: impl FnOnce(&Arc<Region>) -> T,
    ) -> Option<T> {
        let term = self.lease_term.load(Ordering::Acquire);
        let lease = self.lease(now)?;
        let before = self.descriptor.load();
        if epoch.is_some_and(|epoch| !epoch.is_same_range(before.epoch)) {
            return None;
        }
        let found = read(&before);
        let after = self.descriptor.load();
        let kept_range = before.epoch.is_same_range(after.epoch);
        (kept_range && self.kept_lease(&lease, term)).then_some(found)
    }

    pub(super) fn lease_read(
        self: &Arc<Self>,
        snapshot: impl FnOnce() -> KvSnapshot,
        context: &RequestContext,
        now: Time,
    ) -> Option<RegionSnapshot> {
        self.under_lease(context, now, |region| {
            let term = Some(self.last_lease_term());
            RegionSnapshot::new(snapshot(), region.clone(), self.clone()).of_leader(term)
        })
    }

    /// Reads one key of the region under the lease. A single engine read needs no snapshot.
    pub(crate) fn lease_get(
        &self,
        get: impl FnOnce() -> Lookup,
        key: &[u8],
        context: &RequestContext,
        now: Time,
    ) -> Option<(Lookup, Term)> {
        let get = || (get(), self.last_lease_term());
        let (found, term) =
            self.under_lease(context, now, |region| region.contains(key).then(get))??;
        let value = found.as_ref().ok().and_then(Option::as_ref);
        self.count_read(1, (key.len() + value.map_or(0, Vec::len)) as u64, || only(key));
        Some((found, term))
    }
}

impl std::fmt::Debug for RegionSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "view of region {}", self.descriptor.id)
    }
}

impl RegionSnapshot {
    pub fn new(kv: KvSnapshot, descriptor: Arc<Region>, delegate: Arc<ReadDelegate>) -> Self {
        RegionSnapshot { kv, descriptor, delegate, term: None }
    }

    pub(crate) fn of_leader(self, term: Option<Term>) -> Self {
        RegionSnapshot { term, ..self }
    }

    /// The term in which this replica led when it served the read; `None` for a follower. The view
    /// includes everything that earlier terms committed. So if a write is based on this view and
    /// requires this term, the only entries between the view and the write are this leader's own.
    pub fn term(&self) -> Option<Term> {
        self.term
    }

    /// The replica whose data this is.
    pub fn delegate(&self) -> &Arc<ReadDelegate> {
        &self.delegate
    }

    /// The region's descriptor when the view was taken.
    pub fn descriptor(&self) -> &Arc<Region> {
        &self.descriptor
    }

    /// The value of one key, which must lie in the region.
    ///
    /// # Errors
    /// When the engine cannot read it.
    pub fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.get_with(cf, key, <[u8]>::to_vec)
    }

    /// Lends the value to `visit` instead of copying it.
    ///
    /// # Errors
    /// When the engine cannot read it.
    pub fn get_with<T>(
        &self,
        cf: Cf,
        key: &[u8],
        visit: impl FnOnce(&[u8]) -> T,
    ) -> Result<Option<T>, EngineError> {
        let mut bytes = key.len();
        let found = self.kv.get_with(cf, key, |value| {
            bytes += value.len();
            visit(value)
        })?;
        self.delegate.count_read(1, bytes as u64, || only(key));
        Ok(found)
    }

    /// An iterator over the part of `range` that lies in the region, or `None` if no part does. It
    /// is not positioned yet.
    pub fn iter(&self, cf: Cf, range: &KeyRange, mode: ScanMode) -> Option<RegionIter> {
        let part = range.intersection(&self.descriptor.range)?;
        let (start, end) = bounds(&part);
        let iter = match mode {
            ScanMode::SkipLimited => self.kv.iter_skip_limited(cf, start, end),
            ScanMode::Unlimited => self.kv.iter(cf, start, end),
            ScanMode::Uncached => self.kv.iter_uncached(cf, start, end),
        };
        let delegate = self.delegate.clone();
        Some(RegionIter { iter, range: part, is_reverse: false, delegate, keys: 0, bytes: 0 })
    }

    /// The view of the whole engine, whose reads are not counted. Use it for load that placement
    /// should not balance.
    pub fn uncounted(&self) -> &KvSnapshot {
        &self.kv
    }
}

impl RegionIter {
    /// Moves to the first pair at or after `key`.
    pub fn seek(&mut self, key: &[u8]) {
        self.is_reverse = false;
        self.iter.seek(key);
    }

    /// Moves to the last pair at or before `key`.
    pub fn seek_for_prev(&mut self, key: &[u8]) {
        self.is_reverse = true;
        self.iter.seek_for_prev(key);
    }

    pub fn seek_to_first(&mut self) {
        self.is_reverse = false;
        self.iter.seek_to_first();
    }

    pub fn seek_to_last(&mut self) {
        self.is_reverse = true;
        self.iter.seek_to_last();
    }

    /// Whether the iterator is at a pair.
    ///
    /// # Errors
    /// When the engine cannot read what comes next.
    pub fn valid(&self) -> Result<bool, EngineError> {
        self.iter.valid()
    }

    pub fn key(&self) -> &[u8] {
        self.iter.key()
    }

    pub fn value(&self) -> &[u8] {
        self.iter.value()
    }

    pub fn next(&mut self) {
        self.count();
        self.iter.next();
    }

    pub fn prev(&mut self) {
        self.count();
        self.iter.prev();
    }

    fn count(&mut self) {
        self.keys += 1;
        self.bytes += (self.iter.key().len() + self.iter.value().len()) as u64;
    }

    /// The part of its range that the iterator has covered. A scan rarely needs all of the range
    /// that it is allowed.
    fn passed(&self) -> KeyRange {
        let Ok(true) = self.iter.valid() else { return self.range.detached() };
        let here = self.iter.key();
        if self.is_reverse {
            let passed = KeyRange::from(Bytes::copy_from_slice(here));
            passed.intersection(&self.range).unwrap_or(passed).detached()
        } else {
            only(self.range.start()).spanning(&only(here))
        }
    }
}

impl Drop for RegionIter {
    fn drop(&mut self) {
        self.delegate.count_read(self.keys, self.bytes, || self.passed());
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::path::Path;

    use esker_engine::{EngineOptions, KvEngine, MemoryEnv};
    use esker_model::RegionId;
    use esker_raft::{Liveness, Support, SupportStatus};

    use super::*;

    const LEASE: Time = Time(100);

    fn led() -> (KvEngine, Arc<ReadDelegate>, RequestContext) {
        let options = EngineOptions::in_memory(MemoryEnv::new());
        let kv = KvEngine::open(Path::new("/kv"), &options).expect("an engine");
        let epoch = Epoch::FIRST;
        let region = Region { epoch, ..Region::uninitialized(RegionId(7)) };
        let delegate = Arc::new(ReadDelegate::new(Arc::new(region), PeerId(1)));
        delegate.publish_lease(Term(5), LEASE);
        (kv, delegate, RequestContext { epoch, ..RequestContext::default() })
    }

    /// Runs `happens` while readers are stalled between their lease check and their read of the
    /// data. Returns whether they returned data.
    fn read_while(happens: impl Fn(&ReadDelegate)) -> bool {
        let (kv, delegate, context) = led();
        let snapshot = || {
            happens(&delegate);
            kv.snapshot()
        };
        let view = delegate.lease_read(snapshot, &context, Time(1)).is_some();
        let (_, delegate, context) = led();
        let get = || {
            happens(&delegate);
            kv.get(Cf::Default, b"k")
        };
        let value = delegate.lease_get(get, b"k", &context, Time(1)).is_some();
        assert_eq!(view, value);
        view
    }

    #[test]
    fn a_reader_that_is_held_up_gets_nothing_of_a_lease_that_was_withdrawn() {
        assert!(read_while(|_| ()));
        assert!(read_while(|delegate| delegate.publish_lease(Term(5), Time(900))), "renewed");
        // The leader is deposed, so a snapshot may replace its data from now on.
        assert!(!read_while(ReadDelegate::withdraw_lease));
        assert!(
            !read_while(|delegate| {
                delegate.withdraw_lease();
                delegate.publish_lease(Term(6), Time(900));
            }),
            "exchanged, and elected again"
        );
    }

    /// Store liveness in which no other store responds.
    #[derive(Debug)]
    pub(crate) struct Silence;

    impl Liveness for Silence {
        fn node(&self) -> u64 {
            1
        }

        fn support_for(&self, _: u64, _: Time) -> Option<u64> {
            None
        }

        fn support_status(&self, _: Support, now: Time) -> SupportStatus {
            SupportStatus::Withdrawn(now)
        }

        fn last_acked(&self, _: Support) -> Option<Time> {
            None
        }
    }

    #[test]
    fn a_reader_that_is_held_up_gets_nothing_of_the_lease_of_a_leader_that_woke() {
        let (kv, delegate, context) = led();
        let later = LEASE + std::time::Duration::from_secs(1);
        let read = |happens: &dyn Fn()| {
            let snapshot = || {
                happens();
                kv.snapshot()
            };
            delegate.lease_read(snapshot, &context, later).is_some()
        };
        assert!(!read(&|| ()), "it has run out");
        let lease = QuiescentLease::sole_voter(Arc::new(Box::new(Silence)));
        let quiesce = || delegate.set_quiescent_lease(Some(lease.clone()));
        let wake = || delegate.set_quiescent_lease(None);
        quiesce();
        assert!(read(&|| ()));
        assert!(!read(&wake));
        assert!(!read(&|| ()), "it is still awake");
        quiesce();
        assert!(read(&quiesce));
        let wake_and_quiesce = || {
            wake();
            quiesce();
        };
        assert!(!read(&wake_and_quiesce), "it had no such lease in between");
        assert!(read(&|| ()));
    }
}
