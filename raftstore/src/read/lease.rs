//! Lease reads: reads at a leader, on the caller's thread. They are linearizable if the clocks can be
//! trusted, and otherwise once they are [confirmed](super::confirm).
//!
//! The worker that owns a region publishes until when its leader's lease holds, or, while the
//! region is quiescent, what the lease depends on. A read takes the time *first*, then checks the
//! lease, then takes a snapshot of the engine, then checks that the lease was not withdrawn
//! meanwhile and that the region's range is still the same:
//!
//! - Time before lease: a lease that is withdrawn (transfer, split, step-down) is
//!   withdrawn before anybody else may lead, so a lease that is seen after the
//!   time was taken was in force at that time.
//! - Snapshot after lease: all writes acknowledged before the read began were
//!   applied here by then.
//! - Lease and range after snapshot: data leaves a store only after the lease was
//!   withdrawn (a snapshot of the leader's is installed in its place) or the
//!   descriptor has changed (a split, a removal). A reader may be held up between any
//!   two of its steps for as long as that takes.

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

/// What a worker lets readers on other threads know of one of its regions.
#[derive(Debug)]
pub struct ReadDelegate {
    pub(super) descriptor: ArcSwap<Region>,
    /// Nanoseconds on the store's clock; zero when there is no lease.
    lease_until: AtomicU64,
    /// The term in which that lease was won.
    lease_term: AtomicU64,
    /// When this leader sent the newest Raft message that a majority has replied to.
    acked_at: AtomicU64,
    /// For how many nanoseconds after such a message all followers' promises hold.
    lease_nanos: AtomicU64,
    /// The newest round in which a majority has confirmed this leader.
    confirmed_round: AtomicU64,
    /// The replica's term, which is published before any message of that term leaves.
    term: AtomicU64,
    /// While the leader is quiescent.
    pub(super) quiescent_lease: PublishedQuiescentLease,
    peer: AtomicU64,
    /// The store that leads the region, or is about to, as far as its replica here knows; 0 for none.
    leader: AtomicU64,
    /// Whether this replica leads.
    leads: AtomicBool,
    /// Bytes and keys that reads returned since they were last asked for, whoever leads.
    read_bytes: AtomicU64,
    read_keys: AtomicU64,
    load: RegionLoad,
    size: RegionSize,
    pub(super) position: Position,
    /// Of changes of the descriptor, the quiescent lease, the leader and the commit index.
    pub(super) notifier: ChangeNotifier,
}

esker_raft::impl_prefetch!(ReadDelegate);

/// The value of one key as the engine returns it.
pub type Lookup = Result<Option<Vec<u8>>, EngineError>;

/// What a reader took for the region's lease.
enum Lease {
    Published,
    Quiescent(FoundLease),
}

/// A region's data as of one moment, linearizable with respect to the request that asked for it.
/// What is read of it is counted, for placement's picture of the load.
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
    /// On a thread that must not be held up: fails with [`EngineError::TooManyDeleted`] where a
    /// step would take long.
    SkipLimited,
    /// For as long as it takes.
    Unlimited,
    /// So much that the blocks would push everything else out of the engine's cache.
    Uncached,
}

/// The pairs of a range of one region, in key order.
pub struct RegionIter {
    iter: KvIter,
    range: KeyRange,
    /// Whether it began at the end of the range.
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
            // It confirms no leader until its worker has published the real term.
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

    /// How far the replica is in the region's log.
    pub fn position(&self) -> &Position {
        &self.position
    }

    /// The replica.
    pub fn peer(&self) -> PeerId {
        PeerId(self.peer.load(Ordering::Relaxed))
    }

    /// The last term in which this replica had a lease.
    pub fn last_lease_term(&self) -> Term {
        Term(self.lease_term.load(Ordering::Acquire))
    }

    /// The region's data here.
    pub fn size(&self) -> &RegionSize {
        &self.size
    }

    /// The region's requests here.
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

    /// The store that leads the region, as far as its replica here knows.
    pub fn leader(&self) -> Option<StoreId> {
        Some(StoreId(self.leader.load(Ordering::Relaxed))).filter(|store| store.0 != 0)
    }

    pub fn set_leads(&self, leads: bool) {
        self.leads.store(leads, Ordering::Relaxed);
        self.notifier.changed();
    }

    /// Whether the replica here leads the region.
    pub fn leads(&self) -> bool {
        self.leads.load(Ordering::Relaxed)
    }

    /// Only the region's worker calls this, after withdrawing the lease of an earlier term.
    pub fn publish_lease(&self, term: Term, until: Time) {
        assert!(self.last_lease_term() <= term, "the term of a lease must not fall");
        self.lease_term.store(term.0, Ordering::Release);
        self.lease_until.store(until.0, Ordering::Release);
    }

    /// Publishes the evidence behind the lease, after the lease itself: a reader that sees evidence of a
    /// term then sees that term, too.
    pub(crate) fn publish_acks(&self, acked_at: Time, lease: Duration) {
        let nanos = u64::try_from(lease.as_nanos()).unwrap_or(u64::MAX);
        // First the length, because a newer reply may have come with a shorter promise.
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

    /// The term of the lease that is in force at `now`, for those who keep what they
    /// learnt in one term from being used in another.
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

    /// What the lease depends on besides, from now on. Only the region's worker calls this.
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

    /// Counts one read. `asked` returns the range that it went over.
    fn count_read(&self, keys: u64, bytes: u64, asked: impl FnOnce() -> KeyRange) {
        self.read_keys.fetch_add(keys, Ordering::Relaxed);
        self.read_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.load.count(bytes, asked);
    }

    /// Bytes and keys read since the last call.
    pub fn take_read_load(&self) -> (u64, u64) {
        (self.read_bytes.swap(0, Ordering::Relaxed), self.read_keys.swap(0, Ordering::Relaxed))
    }

    /// Whether the lease that a reader took was not withdrawn. It is published again only in a later
    /// term, or while its leader still leads and has kept its data.
    ///
    /// A reader asks this after it took its view. A view that lacks data was taken after the data
    /// left, and the data left after the lease was withdrawn. So the reader sees the withdrawal,
    /// or the lease of a later term.
    ///
    /// What the stores say to each other counts for a quiescent leader only. So one that woke
    /// meanwhile may have had no such lease.
    fn kept_lease(&self, lease: &Lease, term: u64) -> bool {
        let is_there = match lease {
            Lease::Published => self.lease_until.load(Ordering::Acquire) != 0,
            Lease::Quiescent(lease) => self.quiescent_lease.is_kept(lease),
        };
        is_there && self.lease_term.load(Ordering::Acquire) == term
    }

    /// What `read` finds in the engine, if the region's lease and range hold until it has found it.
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

    /// The same for a region of this range, or of any.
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

    /// The value of a key of the region. A single read of the engine needs no snapshot.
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

    /// The term in which this replica led when it was asked; `None` for a follower. The view has all
    /// that earlier terms committed. So a write that is decided on it, and demands this term, follows
    /// nothing that the view lacks but writes of this very leader.
    pub fn term(&self) -> Option<Term> {
        self.term
    }

    /// The replica whose data this is.
    pub fn delegate(&self) -> &Arc<ReadDelegate> {
        &self.delegate
    }

    /// The region as it was at that moment.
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

    /// The part of a range that lies in the region; `None` where none does. The iterator is not
    /// positioned yet.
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

    /// The engine's whole view, whose reads nobody counts: for what placement does not balance.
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

    /// The part of its range up to where it is. A scan seldom needs all of the range that it may go
    /// over.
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

    /// What happens while readers are held up between their check of the lease and their read of
    /// the data. Returns whether they returned data.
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
        // Deposed; the data may be exchanged for a snapshot's from now on.
        assert!(!read_while(ReadDelegate::withdraw_lease));
        assert!(
            !read_while(|delegate| {
                delegate.withdraw_lease();
                delegate.publish_lease(Term(6), Time(900));
            }),
            "exchanged, and elected again"
        );
    }

    /// Other nodes say nothing.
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
