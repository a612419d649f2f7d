//! Operator limits: the number of concurrent operators per store, and the rates at which replicas
//! are copied to and from it.
//!
//! A copy counts against both its destination and its source, which is the store that leads the
//! region. Both the number of copies and their bytes per second are limited.
//!
//! Repairs have priority over balancing. Balancing may use only half of the slots, so the other
//! half is always available to repairs. Operators that copy nothing finish quickly; for these,
//! repairs get as many additional slots as balancing has. A repair may also run up to
//! [`REPAIR_BURST_MS`] ahead of a store's rate limit. An operator that a user requested never waits
//! for the rate limit, but it is charged to it, and so delays the others.

use std::collections::{BTreeMap, HashMap};

use esker_model::{RegionId, StoreId, Time};
use thiserror::Error;

use super::{Operator, OperatorKind};

/// How far repairs may run ahead of a store's copy rate limit.
const REPAIR_BURST_MS: u64 = 10_000;
/// The longest that the rate limit delays the next copy, however much data is in flight. It is
/// capped because repairs are delayed too.
const MAX_COPY_WAIT_MS: u64 = 60_000;

/// The highest configurable limit on a cluster's concurrent operators.
pub const MAX_OPERATORS: usize = 65_536;

/// Why an operator was not admitted.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum AdmissionError {
    #[error("region {region} has an operator already: {running}")]
    Busy { region: RegionId, running: String },
    #[error("{limit} operators run already, which is the limit")]
    Full { limit: usize },
    #[error("store {store} has {limit} {what} already, which is its limit")]
    StoreLimit { store: StoreId, limit: usize, what: &'static str },
    #[error(
        "store {store} has reached its copy rate limit: the next replica may follow in {} s",
        .wait_ms.div_ceil(1_000)
    )]
    Rate { store: StoreId, wait_ms: u64 },
}

/// How many operators of each kind the schedulers may have running. Zero disables that kind of
/// scheduling. Operators that a user requests are exempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScheduleLimits {
    pub leader: usize,
    pub region: usize,
    /// Repairs, and moves for rules and labels.
    pub replica: usize,
    pub merge: usize,
    /// Moves and splits of hot regions.
    pub hot: usize,
}

impl Default for ScheduleLimits {
    fn default() -> Self {
        let all = MAX_OPERATORS;
        Self { leader: all, region: all, replica: all, merge: 4, hot: all }
    }
}

impl ScheduleLimits {
    /// The limit for a kind of operator, with all kinds that count against it.
    pub(super) fn of(&self, kind: OperatorKind) -> Option<(usize, &'static [OperatorKind])> {
        use OperatorKind::{Admin, Hot, Leader, Merge, Place, Region, Replica, Scatter, Split};
        match kind {
            Leader => Some((self.leader, &[Leader])),
            Region => Some((self.region, &[Region])),
            Replica | Place => Some((self.replica, &[Replica, Place])),
            Merge => Some((self.merge, &[Merge])),
            Hot | Split => Some((self.hot, &[Hot, Split])),
            Admin | Scatter => None,
        }
    }
}

/// One store's limits on copying replicas. In a per-store override, zero means the cluster-wide
/// value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreLimits {
    /// The maximum number of concurrent copies to the store.
    pub incoming: usize,
    /// The maximum number of concurrent copies from the store, which is the source for the regions
    /// that it leads.
    pub outgoing: usize,
    /// The maximum average rate of copies to the store, in bytes per second.
    pub bytes_in: u64,
    /// The maximum average rate of copies from the store, in bytes per second.
    pub bytes_out: u64,
}

impl Default for StoreLimits {
    fn default() -> Self {
        // The rates match a store's default rate for sending snapshots.
        Self { incoming: 8, outgoing: 8, bytes_in: 100 << 20, bytes_out: 100 << 20 }
    }
}

/// How many operators may run at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperatorLimits {
    /// The limit for the whole cluster. Balancing may use half of it.
    pub total: usize,
    /// The limit per store for operators that change leaders or members without copying data.
    /// Repairs may use twice as many.
    pub leader_per_store: usize,
    /// The limits of every store that has no override.
    pub store: StoreLimits,
    /// Per-store overrides.
    pub stores: BTreeMap<StoreId, StoreLimits>,
    /// Caps the incoming and the outgoing replicas of every store. Zero counts as one.
    pub max_snapshots: usize,
    pub schedule: ScheduleLimits,
}

impl Default for OperatorLimits {
    fn default() -> Self {
        Self {
            total: 1_024,
            leader_per_store: 128,
            store: StoreLimits::default(),
            stores: BTreeMap::new(),
            max_snapshots: 1_024,
            schedule: ScheduleLimits::default(),
        }
    }
}

impl StoreLimits {
    /// An override that inherits every cluster-wide limit.
    pub const INHERITED: Self = Self { incoming: 0, outgoing: 0, bytes_in: 0, bytes_out: 0 };
}

impl OperatorLimits {
    /// The effective limits of a store.
    pub fn of(&self, store: StoreId) -> StoreLimits {
        let usual = self.store;
        let own = self.stores.get(&store).unwrap_or(&StoreLimits::INHERITED);
        let most = self.max_snapshots.max(1);
        StoreLimits {
            incoming: most.min(if own.incoming == 0 { usual.incoming } else { own.incoming }),
            outgoing: most.min(if own.outgoing == 0 { usual.outgoing } else { own.outgoing }),
            bytes_in: if own.bytes_in == 0 { usual.bytes_in } else { own.bytes_in },
            bytes_out: if own.bytes_out == 0 { usual.bytes_out } else { own.bytes_out },
        }
    }
}

/// How many more balancing operators a store may take part in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreHeadroom {
    /// Free slots for operators that copy no data.
    pub leaders: usize,
    pub incoming: usize,
    pub outgoing: usize,
}

/// The share of `limit` that operators of this kind may use.
pub(super) fn part(limit: usize, kind: OperatorKind) -> usize {
    if kind.comes_first() { limit } else { limit.div_ceil(2) }
}

/// The copies in flight to or from one store.
#[derive(Clone, Copy, Debug, Default)]
struct Copies {
    count: usize,
    /// When all copies begun so far would be complete at the store's rate limit.
    paid: Time,
}

impl Copies {
    /// How many more copies may begin now.
    fn free_slots(self, limit: usize, kind: OperatorKind, now: Time) -> usize {
        if self.wait_ms(kind, now) > 0 {
            return 0;
        }
        part(limit, kind).saturating_sub(self.count)
    }

    /// How long the rate limit delays the next copy of this kind.
    fn wait_ms(self, kind: OperatorKind, now: Time) -> u64 {
        match kind {
            OperatorKind::Admin => 0,
            OperatorKind::Replica => self.paid.millis_since(now.plus_millis(REPAIR_BURST_MS)),
            _ => self.paid.millis_since(now),
        }
    }

    fn begin(&mut self, bytes: u64, rate: u64, now: Time) {
        self.count += 1;
        let takes_ms = bytes.saturating_mul(1_000) / rate.max(1);
        let paid = self.paid.max(now).plus_millis(takes_ms);
        self.paid = paid.min(now.plus_millis(MAX_COPY_WAIT_MS));
    }
}

/// The slots and the copy rate that running operators use at each store.
#[derive(Debug, Default)]
pub(super) struct Usage {
    changes: HashMap<StoreId, usize>,
    incoming: HashMap<StoreId, Copies>,
    outgoing: HashMap<StoreId, Copies>,
}

impl Usage {
    /// The limit that keeps an operator from starting now, if any.
    pub fn refusal(
        &self,
        operator: &Operator,
        limits: &OperatorLimits,
        now: Time,
    ) -> Option<AdmissionError> {
        let filled = operator.fills();
        if filled.is_empty() {
            let limit = limits.leader_per_store * if operator.kind.comes_first() { 2 } else { 1 };
            let is_full = |store: &StoreId| self.changes_at(*store) >= limit;
            let store = operator.stores().into_iter().find(is_full)?;
            let what = "changes of leaders and members";
            return Some(AdmissionError::StoreLimit { store, limit, what });
        }
        let refused = |copies: Option<&Copies>, store, limit, what| {
            let copies = copies.copied().unwrap_or_default();
            if copies.free_slots(limit, operator.kind, now) > 0 {
                return None;
            }
            let limit = part(limit, operator.kind);
            Some(match copies.wait_ms(operator.kind, now) {
                0 => AdmissionError::StoreLimit { store, limit, what },
                wait_ms => AdmissionError::Rate { store, wait_ms },
            })
        };
        let to = filled.into_iter().find_map(|store| {
            let limit = limits.of(store).incoming;
            refused(self.incoming.get(&store), store, limit, "incoming replicas")
        });
        let from = operator.leader;
        let outgoing = self.outgoing.get(&from);
        to.or_else(|| refused(outgoing, from, limits.of(from).outgoing, "outgoing replicas"))
    }

    /// Charges a starting operator to its stores.
    pub fn begin(&mut self, operator: &Operator, limits: &OperatorLimits, now: Time) {
        let filled = operator.fills();
        if filled.is_empty() {
            for store in operator.stores() {
                *self.changes.entry(store).or_default() += 1;
            }
            return;
        }
        let copied = operator.copies();
        let bytes = |store: &StoreId| if copied.contains(store) { operator.size } else { 0 };
        for store in &filled {
            let copies = self.incoming.entry(*store).or_default();
            copies.begin(bytes(store), limits.of(*store).bytes_in, now);
        }
        let all = filled.iter().map(bytes).fold(0, u64::saturating_add);
        let from = self.outgoing.entry(operator.leader).or_default();
        from.begin(all, limits.of(operator.leader).bytes_out, now);
    }

    /// Releases the slots of an operator that has ended.
    pub fn end(&mut self, operator: &Operator) {
        let filled = operator.fills();
        let counted = "a running operator is counted at each of its stores";
        if filled.is_empty() {
            for store in operator.stores() {
                *self.changes.get_mut(&store).expect(counted) -= 1;
            }
            return;
        }
        for store in filled {
            self.incoming.get_mut(&store).expect(counted).count -= 1;
        }
        self.outgoing.get_mut(&operator.leader).expect(counted).count -= 1;
    }

    fn changes_at(&self, store: StoreId) -> usize {
        self.changes.get(&store).copied().unwrap_or(0)
    }

    /// How many more operators of this kind may copy a replica to `store`.
    pub fn free_slots(
        &self,
        store: StoreId,
        kind: OperatorKind,
        limits: &OperatorLimits,
        now: Time,
    ) -> usize {
        let copies = self.incoming.get(&store).copied().unwrap_or_default();
        copies.free_slots(limits.of(store).incoming, kind, now)
    }

    /// How many more balancing operators `store` may take part in.
    pub fn headroom(&self, store: StoreId, limits: &OperatorLimits, now: Time) -> StoreHeadroom {
        let outgoing = self.outgoing.get(&store).copied().unwrap_or_default();
        let kind = OperatorKind::Region;
        StoreHeadroom {
            leaders: limits.leader_per_store.saturating_sub(self.changes_at(store)),
            incoming: self.free_slots(store, kind, limits, now),
            outgoing: outgoing.free_slots(limits.of(store).outgoing, kind, now),
        }
    }

    /// Whether a repair could copy a replica from `store` now.
    pub fn may_send(&self, store: StoreId, limits: &OperatorLimits, now: Time) -> bool {
        let outgoing = self.outgoing.get(&store).copied().unwrap_or_default();
        outgoing.free_slots(limits.of(store).outgoing, OperatorKind::Replica, now) > 0
    }
}

#[cfg(test)]
mod tests {
    use esker_model::{PeerLocation, RegionId};

    use super::*;
    use crate::operator::{OperatorSet, Step};
    use crate::testing::{peer_id, report};

    const MIB: u64 = 1 << 20;

    /// An operator that copies a region of `mib` MiB from store 1 to store `to`.
    fn copy(region: u64, mib: u64, to: u64, kind: OperatorKind, at_ms: u64) -> Operator {
        let location = PeerLocation { peer: peer_id(region, to), store: StoreId(to) };
        let report = report(region, "", "").size(mib * MIB).build();
        let steps = vec![Step::AddLearner(location), Step::Promote(location)];
        Operator::plan(&report, kind, "for the test".to_owned(), steps, Time::from_millis(at_ms))
    }

    #[test]
    fn balance_may_use_half_of_the_slots_and_repairs_all() {
        let store = StoreLimits { incoming: 4, ..StoreLimits::default() };
        let limits = OperatorLimits { total: 6, store, ..OperatorLimits::default() };
        let mut set = OperatorSet::new(limits);
        let balance = |region, to| copy(region, 0, to, OperatorKind::Region, 0);
        let repair = |region, to| copy(region, 0, to, OperatorKind::Replica, 0);
        set.admit(balance(1, 2)).unwrap();
        set.admit(balance(2, 2)).unwrap();
        let refused = set.admit(balance(3, 2)).unwrap_err().to_string();
        assert_eq!(refused, "store 2 has 2 incoming replicas already, which is its limit");
        set.admit(repair(3, 2)).unwrap();
        set.admit(balance(4, 3)).unwrap();
        assert_eq!(set.admit(balance(5, 4)), Err(AdmissionError::Full { limit: 3 }));
        set.admit(repair(5, 4)).unwrap();
        set.admit(repair(6, 2)).unwrap();
        assert_eq!(set.admit(repair(7, 4)), Err(AdmissionError::Full { limit: 6 }));
        set.cancel(RegionId(5), "for the test", Time(0));
        assert!(matches!(
            set.admit(repair(7, 2)),
            Err(AdmissionError::StoreLimit { limit: 4, .. })
        ));
    }

    #[test]
    fn a_replica_is_removed_also_from_a_store_from_which_as_many_leaders_move_as_may() {
        let limits = OperatorLimits { leader_per_store: 1, ..OperatorLimits::default() };
        let mut set = OperatorSet::new(limits);
        let of = |region: u64, kind, step: fn(PeerLocation) -> Step| {
            let location = PeerLocation { peer: peer_id(region, 2), store: StoreId(2) };
            let report = report(region, "", "").voters(&[1, 2]).build();
            Operator::plan(&report, kind, "for the test".to_owned(), vec![step(location)], Time(0))
        };
        set.admit(of(1, OperatorKind::Leader, Step::MoveLeader)).unwrap();
        assert!(set.admit(of(2, OperatorKind::Leader, Step::MoveLeader)).is_err());
        set.admit(of(2, OperatorKind::Replica, Step::Remove)).unwrap();
        assert!(set.admit(of(3, OperatorKind::Replica, Step::Remove)).is_err());
    }

    fn waits(store: u64, wait_ms: u64) -> Result<(), AdmissionError> {
        Err(AdmissionError::Rate { store: StoreId(store), wait_ms })
    }

    #[test]
    fn copies_wait_until_their_stores_have_had_the_time_for_those_before() {
        let store = StoreLimits { bytes_in: 4 * MIB, bytes_out: 8 * MIB, ..Default::default() };
        let limits = OperatorLimits { store, ..OperatorLimits::default() };
        let mut set = OperatorSet::new(limits.clone());
        let balance = |region, to, at_ms| copy(region, 40, to, OperatorKind::Region, at_ms);
        set.admit(balance(1, 2, 0)).unwrap();
        assert_eq!(set.admit(balance(2, 2, 4_000)), waits(2, 6_000));
        assert_eq!(set.admit(balance(2, 3, 4_000)), waits(1, 1_000));
        set.admit(balance(2, 3, 5_000)).unwrap();
        assert_eq!(set.headroom(StoreId(2)).incoming, 0);
        set.admit(balance(3, 2, 10_000)).unwrap();

        // Repairs may run ten seconds ahead of the rate limit, and a user's operator never waits.
        let mut set = OperatorSet::new(limits);
        let repair = |region| copy(region, 40, 2, OperatorKind::Replica, 0);
        set.admit(repair(1)).unwrap();
        set.admit(repair(2)).unwrap();
        assert_eq!(set.admit(repair(3)), waits(2, 10_000));
        set.admit(copy(3, 40, 2, OperatorKind::Admin, 0)).unwrap();
    }

    #[test]
    fn a_store_may_have_limits_of_its_own() {
        let own = StoreLimits { incoming: 1, ..StoreLimits::INHERITED };
        let stores = BTreeMap::from([(StoreId(2), own)]);
        let mut set = OperatorSet::new(OperatorLimits { stores, ..OperatorLimits::default() });
        let repair = |region, to| copy(region, 0, to, OperatorKind::Replica, 0);
        set.admit(repair(1, 2)).unwrap();
        assert!(set.admit(repair(2, 2)).is_err());
        set.admit(repair(2, 3)).unwrap();
        set.admit(repair(3, 3)).unwrap();
    }
}
