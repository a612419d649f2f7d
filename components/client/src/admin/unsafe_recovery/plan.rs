//! The plan of a recovery: the surviving replicas in, the lost regions and keys out. There is no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;

use bytes::Bytes;
use esker_model::limits::KEYS_TOP;
use esker_model::{KeyRange, LogIndex, Region, RegionId, Role, StoreId, Term};

use super::{LostMajority, Replica, UnsafeRecoveryPlan, source};

/// Plans a recovery from the list of all surviving replicas.
pub(super) fn plan_recovery(replicas: Vec<Replica>) -> UnsafeRecoveryPlan {
    let mut by_region: HashMap<RegionId, Vec<Replica>> = HashMap::new();
    for replica in replicas {
        by_region.entry(replica.region.id).or_default().push(replica);
    }
    let mut regions: Vec<(Region, Vec<Replica>, Vec<StoreId>)> = by_region
        .into_values()
        .filter_map(|mut replicas| {
            let unusable = take_unusable_witnesses(&mut replicas);
            Some((newest_of(&replicas)?.clone(), replicas, unusable))
        })
        .collect();
    // If two regions overlap, the one with the higher version got the keys in a split, which the
    // other's replicas have not applied yet.
    regions.sort_by_key(|(newest, ..)| (Reverse(newest.epoch.version), newest.id));
    let mut held: BTreeMap<Bytes, KeyRange> = BTreeMap::new();
    let (mut lost, mut witnessed) = (Vec::new(), Vec::new());
    for (newest, replicas, unusable) in regions {
        if !replicas.iter().any(Replica::has_data) {
            // A witness has only the tail of the log, and no data.
            witnessed.push(newest.id);
            continue;
        }
        if overlaps(&held, &newest.range) {
            witnessed.extend((!unusable.is_empty()).then_some(newest.id));
            continue;
        }
        held.insert(newest.range.start().clone(), newest.range.clone());
        let mut survivors: Vec<StoreId> = replicas.iter().map(|replica| replica.store).collect();
        survivors.sort_unstable();
        if !unusable.is_empty() || !has_quorum(&newest, &survivors) {
            lost.extend(choose_recovery_source(newest, &replicas, survivors, unusable));
        }
    }
    lost.sort_by(|a, b| a.region.range.start().cmp(b.region.range.start()));
    UnsafeRecoveryPlan { regions: lost, keys: gaps(&held), witnessed, stores: Vec::new() }
}

/// Finds a replica with data that still holds some of the `lost` keys, because it has not applied a
/// split yet. Once it does, the new region has its data on that store. Without a quorum the replica
/// would never apply the split.
pub(super) fn behind_split<'a>(replicas: &'a [Replica], lost: &[KeyRange]) -> Option<&'a Replica> {
    let holds_lost = |replica: &&Replica| {
        replica.has_data() && lost.iter().any(|keys| keys.overlaps(&replica.region.range))
    };
    replicas.iter().filter(holds_lost).find(|replica| {
        let same = replicas.iter().filter(|other| other.region.id == replica.region.id);
        let stores: Vec<StoreId> = same.clone().map(|other| other.store).collect();
        let id = |region: &Region| region.peer_on(replica.store).map(|peer| peer.id);
        newest_of(same).is_some_and(|newest| {
            newest.epoch.version > replica.region.epoch.version
                && id(newest) == id(&replica.region)
                && has_quorum(newest, &stores)
        })
    })
}

/// The newest descriptor among a region's replicas.
fn newest_of<'a>(replicas: impl IntoIterator<Item = &'a Replica>) -> Option<&'a Region> {
    let regions = replicas.into_iter().map(|replica| &replica.region);
    regions.max_by_key(|region| (region.epoch.version, region.epoch.conf_ver))
}

/// Removes the witnesses that cannot bring any replica with data up to date, and returns their
/// stores. A witness keeps only the entries that a majority needs, and here less than a majority
/// survives. Such a witness can send no snapshot and would vote for no other survivor, so the
/// region would never elect a leader. A witness whose descriptor is ahead of its log would skip the
/// recovery's entries.
fn take_unusable_witnesses(replicas: &mut Vec<Replica>) -> Vec<StoreId> {
    let stores: Vec<StoreId> = replicas.iter().map(|replica| replica.store).collect();
    let is_lost = newest_of(&*replicas).is_some_and(|newest| !has_quorum(newest, &stores));
    let with_data = replicas.iter().filter(|replica| replica.has_data());
    let ends: Vec<(Term, LogIndex)> = with_data.map(|replica| replica.last).collect();
    if !is_lost || ends.is_empty() {
        return Vec::new();
    }
    // An unreadable log may still connect to the witness's, which may hold the only copy of some
    // writes.
    let has_unreadable_log = ends.iter().any(|(_, index)| *index == LogIndex(0));
    let is_unusable = |witness: &mut Replica| {
        // A deposed leader's log may be long enough, and yet end in entries that a later term
        // replaced.
        let connects = |(term, index): &(Term, LogIndex)| {
            index.next() >= witness.first && *term >= witness.truncated_term
        };
        let may_connect = has_unreadable_log || ends.iter().any(connects);
        !witness.has_data() && (witness.is_ahead_of_its_log() || !may_connect)
    };
    replicas.extract_if(.., is_unusable).map(|replica| replica.store).collect()
}

/// Chooses the replica with the most up-to-date log. [`source::verify`] may still reject it.
fn choose_recovery_source(
    region: Region,
    replicas: &[Replica],
    survivors: Vec<StoreId>,
    useless_witnesses: Vec<StoreId>,
) -> Option<LostMajority> {
    let best = *source::ranked(&region, replicas.iter().collect()).first()?;
    let Replica { store, last: (last_term, last_index), applied, .. } = *best;
    Some(LostMajority {
        region,
        store,
        last_term,
        last_index,
        applied,
        survivors,
        useless_witnesses,
    })
}

/// Whether the voters on these stores form a quorum. In a joint configuration they must be a
/// majority of both the old and the new voters.
fn has_quorum(region: &Region, stores: &[StoreId]) -> bool {
    let is_majority = |roles: [Role; 2]| {
        let voters = region.peers.iter().filter(|peer| roles.contains(&peer.role));
        let (mut all, mut left) = (0, 0);
        for voter in voters {
            all += 1;
            left += usize::from(stores.contains(&voter.store));
        }
        left > all / 2
    };
    is_majority([Role::Voter, Role::IncomingVoter])
        && is_majority([Role::Voter, Role::DemotingVoter])
}

/// Whether a range overlaps one of the disjoint ranges in `held`.
fn overlaps(held: &BTreeMap<Bytes, KeyRange>, range: &KeyRange) -> bool {
    let start = range.start();
    let before = held.range::<Bytes, _>(..=start).next_back();
    let after = held.range::<Bytes, _>((Bound::Excluded(start), Bound::Unbounded)).next();
    before.into_iter().chain(after).any(|(_, other)| other.overlaps(range))
}

/// The gaps between the disjoint ranges in `held`. A gap ends where the empty top region begins.
fn gaps(held: &BTreeMap<Bytes, KeyRange>) -> Vec<KeyRange> {
    let mut gaps = Vec::new();
    let mut reached = Some(Bytes::new());
    for range in held.values() {
        let from = reached.take().unwrap_or_default();
        // `KeyRange::new` fails if there is no gap.
        gaps.extend(KeyRange::new(from, Some(range.start().clone())).ok());
        reached = range.end().cloned();
    }
    gaps.extend(reached.map(KeyRange::from));
    let top = [Bytes::from_static(&KEYS_TOP)];
    gaps.into_iter().flat_map(|gap| gap.split_at(&top).unwrap_or_else(|| vec![gap])).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use esker_model::{Epoch, Peer, PeerId};

    use super::*;

    /// Region `id` with a voter on each of these stores.
    pub fn region(id: u64, (start, end): (&'static str, &'static str), stores: &[u64]) -> Region {
        let end = (!end.is_empty()).then(|| Bytes::from(end));
        let voter = |store: &u64| Peer::voter(PeerId(id * 100 + store), StoreId(*store));
        Region {
            id: RegionId(id),
            range: KeyRange::new(Bytes::from(start), end).expect("a range"),
            epoch: Epoch::FIRST,
            peers: stores.iter().map(voter).collect(),
        }
    }

    /// The gaps that a plan reports when all keys from `start` on are lost.
    fn from(start: &'static str) -> [KeyRange; 2] {
        let top = Bytes::from_static(&KEYS_TOP);
        let keys = KeyRange::new(start.into(), Some(top.clone())).expect("a key");
        [keys, KeyRange::from(top)]
    }

    pub fn replica(region: &Region, store: u64, last: (u64, u64)) -> Replica {
        let last = (Term(last.0), LogIndex(last.1));
        let (store, first) = (StoreId(store), LogIndex(6));
        Replica {
            store,
            region: region.clone(),
            first,
            truncated_term: Term(5),
            last,
            applied: last.1,
        }
    }

    /// The lost regions, each with the store of its source.
    fn found(plan: &UnsafeRecoveryPlan) -> Vec<(u64, u64)> {
        plan.regions.iter().map(|lost| (lost.region.id.0, lost.store.0)).collect()
    }

    #[test]
    fn only_regions_without_a_quorum_are_recovered() {
        let one = region(1, ("", "m"), &[1, 2, 3]);
        let two = region(2, ("m", ""), &[3, 4, 5]);
        // Stores 4 and 5 are lost.
        let left = [(&one, 1), (&one, 2), (&one, 3), (&two, 3)];
        let plan = plan_recovery(left.map(|(region, store)| replica(region, store, (6, 9))).into());
        assert_eq!(found(&plan), [(2, 3)]);
        assert_eq!(plan.regions[0].survivors, [StoreId(3)]);
        assert!(plan.keys.is_empty());
    }

    #[test]
    fn recovery_starts_from_the_most_complete_log() {
        let five = region(1, ("", ""), &[1, 2, 3, 4, 5]);
        for (ends, store) in [
            ([(6, 90), (6, 91)], 4),
            ([(7, 80), (6, 91)], 2),
            // Nothing distinguishes them.
            ([(6, 90), (6, 90)], 2),
        ] {
            let left = vec![replica(&five, 2, ends[0]), replica(&five, 4, ends[1])];
            let plan = plan_recovery(left);
            assert_eq!(found(&plan), [(1, store)], "{ends:?}");
            assert_eq!(plan.regions[0].survivors, [2, 4].map(StoreId));
        }
    }

    #[test]
    fn a_witness_may_have_the_most_complete_log_and_never_has_the_data() {
        let mut five = region(1, ("", ""), &[1, 2, 3, 4, 5]);
        five.peers[3].witness = true;
        five.peers[4].witness = true;
        for (ends, store) in [([(6, 90), (6, 91)], 4), ([(6, 90), (6, 90)], 2)] {
            let left = vec![replica(&five, 2, ends[0]), replica(&five, 4, ends[1])];
            assert_eq!(found(&plan_recovery(left)), [(1, store)], "{ends:?}");
        }
        let left = vec![replica(&five, 4, (6, 90)), replica(&five, 5, (6, 90))];
        let plan = plan_recovery(left);
        assert!(plan.regions.is_empty());
        assert_eq!(plan.keys, from(""));
        assert_eq!(plan.witnessed, [RegionId(1)]);
    }

    #[test]
    fn a_witness_whose_log_does_not_connect_to_a_data_replica_is_removed() {
        let mut five = region(1, ("", ""), &[1, 2, 3, 4, 5]);
        five.peers[4].witness = true;
        let witness = |first| Replica { first: LogIndex(first), ..replica(&five, 5, (6, 90)) };
        let plan = plan_recovery(vec![replica(&five, 2, (6, 40)), witness(41)]);
        assert_eq!(found(&plan), [(1, 5)], "its log goes on where the other one ends");
        let plan = plan_recovery(vec![replica(&five, 2, (6, 40)), witness(42)]);
        assert_eq!(found(&plan), [(1, 2)]);
        let LostMajority { survivors, useless_witnesses, .. } = &plan.regions[0];
        assert_eq!((survivors, useless_witnesses), (&vec![StoreId(2)], &vec![StoreId(5)]));
        let later = Replica { truncated_term: Term(6), ..witness(45) };
        let plan = plan_recovery(vec![replica(&five, 2, (5, 50)), later]);
        assert_eq!(found(&plan), [(1, 2)], "the other one's end was never committed");
        let unread = plan_recovery(vec![replica(&five, 2, (0, 0)), witness(42)]);
        assert_eq!(unread.regions[0].useless_witnesses, [], "nothing is known of the other log");
        // A region with a majority is never touched.
        let left = vec![replica(&five, 1, (6, 40)), replica(&five, 2, (6, 40)), witness(42)];
        assert_eq!(found(&plan_recovery(left)), []);
    }

    #[test]
    fn a_new_witness_whose_log_has_not_reached_its_descriptor_is_removed() {
        let before = region(1, ("", ""), &[1, 2, 3, 4]);
        let mut after = region(1, ("", ""), &[1, 2, 3, 4, 5]);
        (after.peers[4].witness, after.epoch.conf_ver) = (true, 2);
        let plan = |last| {
            let witness = Replica { applied: LogIndex(60), ..replica(&after, 5, (6, last)) };
            plan_recovery(vec![replica(&before, 4, (6, 40)), witness]).regions.remove(0)
        };
        for last in [30, 59] {
            let LostMajority { region, store, survivors, useless_witnesses, .. } = plan(last);
            assert_eq!((region, store), (before.clone(), StoreId(4)));
            assert_eq!((survivors, useless_witnesses), (vec![StoreId(4)], vec![StoreId(5)]));
        }
        assert_eq!(plan(60).store, StoreId(5));

        let mut after = region(1, ("", ""), &[1, 2, 3, 4, 5, 6, 7]);
        after.peers[6].witness = true;
        let witness = Replica { applied: LogIndex(60), ..replica(&after, 7, (6, 59)) };
        let unreadable = replica(&after, 6, (0, 0));
        let lost =
            &plan_recovery(vec![replica(&after, 5, (6, 40)), unreadable, witness]).regions[0];
        assert_eq!((lost.store, &lost.useless_witnesses), (StoreId(5), &vec![StoreId(7)]));
    }

    #[test]
    fn in_a_joint_configuration_both_majorities_are_needed() {
        let mut joint = region(1, ("", ""), &[1, 2, 3, 4]);
        joint.peers[2].role = Role::DemotingVoter;
        joint.peers[3].role = Role::IncomingVoter;
        let decide = |stores: &[u64]| {
            has_quorum(&joint, &stores.iter().copied().map(StoreId).collect::<Vec<_>>())
        };
        assert!(decide(&[1, 2]) && decide(&[1, 3, 4]));
        assert!(!decide(&[1, 3]) && !decide(&[1, 4]) && !decide(&[3, 4]));
    }

    #[test]
    fn a_stale_peer_hides_neither_quorum_loss_nor_a_newer_region() {
        let mut old = region(1, ("", ""), &[1, 2, 3]);
        let mut moved = region(1, ("m", ""), &[2, 3, 4]);
        moved.epoch = Epoch { conf_ver: 7, version: 2 };
        let mut part = region(9, ("", "m"), &[4, 5, 6]);
        part.epoch.version = 2;
        // Stores 2 and 3 are lost. The replica on store 1 was removed, and has not heard of it.
        let replicas = vec![
            replica(&old, 1, (5, 8)),
            replica(&moved, 4, (6, 20)),
            replica(&part, 4, (6, 9)),
            replica(&part, 5, (6, 9)),
        ];
        let plan = plan_recovery(replicas);
        assert_eq!(found(&plan), [(1, 4)]);
        assert!(plan.keys.is_empty());
        // An old replica does not revive a region whose keys now belong to other regions.
        old.id = RegionId(3);
        let plan = plan_recovery(vec![replica(&old, 1, (5, 8)), replica(&part, 4, (6, 9))]);
        assert_eq!(found(&plan), [(9, 4)]);
        assert_eq!(plan.keys, from("m"));
    }

    #[test]
    fn keys_are_not_given_up_while_a_member_has_yet_to_split_them_off() {
        let mut whole = region(1, ("", ""), &[1, 2, 3, 4]);
        let mut child = region(9, ("", "m"), &[1, 2, 3, 4]);
        (whole.peers[3].witness, child.peers[3].witness) = (true, true);
        let mut parent = Region { range: KeyRange::from(Bytes::from("m")), ..whole.clone() };
        (parent.epoch.version, child.epoch.version) = (2, 2);
        let behind = |on_three: &Region, parent: &Region| {
            let on_witness = [replica(parent, 4, (6, 20)), replica(&child, 4, (6, 9))];
            let replicas = [&[replica(on_three, 3, (6, 8))], &on_witness[..]].concat();
            let lost = plan_recovery(replicas.clone()).keys;
            assert_eq!(lost, [child.range.clone()]);
            behind_split(&replicas, &lost).map(|replica| replica.store)
        };
        assert_eq!(behind(&whole, &parent), None, "the parent has no quorum");
        parent.peers.drain(..2);
        assert_eq!(behind(&whole, &parent), Some(StoreId(3)));
        assert_eq!(behind(&parent, &parent), None, "a snapshot has skipped the split");
        parent.peers.remove(0);
        assert_eq!(behind(&whole, &parent), None, "a removed replica never catches up");
    }

    #[test]
    fn keys_without_any_replica_are_named() {
        let parts = [region(1, ("b", "d"), &[1]), region(2, ("d", "f"), &[1])];
        let plan = plan_recovery(parts.iter().map(|part| replica(part, 1, (6, 9))).collect());
        let before = KeyRange::new("".into(), Some("b".into())).expect("a range");
        assert_eq!(plan.keys[0], before);
        assert_eq!(plan.keys[1..], from("f"));
        assert_eq!(plan_recovery(Vec::new()).keys, from(""));
    }
}
