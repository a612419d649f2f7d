//! Tests that a satisfiable rule is satisfied: placement is compared with a search of all
//! assignments.

use bytes::Bytes;
use esker_model::ReplicaKind::{self, Learner, Voter, Witness};
use esker_model::{Peer, RegionId, RegionReport, Role, StoreId, Time};
use esker_placement::map::StoreState;
use esker_placement::operator::OperatorKind;
use esker_placement::rules::{Part, labels::are_met};
use esker_placement::schedule::fit::shortages;
use esker_placement::schedule::replicas::audit::RuleAudit;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use crate::instant_cluster::{InstantCluster, one_of};
use crate::testing::{constraints, labels, peer_id, rule};

const SEEDS: u64 = 3_000;
const ZONES: [&str; 5] = ["zone=a", "zone=a", "zone=b", "zone=b", "zone=c"];

/// A store's labels, and the kind of replica that it holds. With `None`, it may hold any kind.
type Offer<'a> = (&'a str, Option<ReplicaKind>);

/// Whether each replica can get a store of its own. It tries every assignment.
fn can_assign(replicas: &[&Part], stores: &[Offer<'_>]) -> bool {
    let Some((part, others)) = replicas.split_first() else { return true };
    stores.iter().enumerate().any(|(at, (text, kind))| {
        kind.is_none_or(|kind| kind == part.kind)
            && are_met(&part.on, &labels(text))
            && can_assign(others, &[&stores[..at], &stores[at + 1..]].concat())
    })
}

fn replicas_of(parts: &[Part]) -> Vec<&Part> {
    parts.iter().flat_map(|part| std::iter::repeat_n(part, part.count)).collect()
}

fn is_met(parts: &[Part], stores: &[&str], report: &RegionReport) -> bool {
    let offer = |peer: &Peer| (stores[peer.store.0 as usize - 1], Some(ReplicaKind::from(peer)));
    let held: Vec<_> = report.region.peers.iter().map(offer).collect();
    let replicas = replicas_of(parts);
    held.len() == replicas.len() && can_assign(&replicas, &held)
}

fn audit(world: &InstantCluster) -> RuleAudit {
    let (mut audit, mut from) = (RuleAudit::default(), Some(Bytes::new()));
    while let Some(key) = from {
        from = audit.audit_batch(&world.cluster.view(world.now), key);
    }
    audit
}

/// Sets a rule for all keys, and returns its parts.
fn set_rule(world: &mut InstantCluster, parts: &[(ReplicaKind, usize, &str)]) -> Vec<Part> {
    let on = |text: &str| if text.is_empty() { Vec::new() } else { constraints(text) };
    let parts: Vec<_> = parts.iter().map(|(kind, count, text)| (*kind, *count, on(text))).collect();
    let rule = rule("all", "", "", &parts);
    world.cluster.config.rules.set(rule.clone()).unwrap();
    rule.parts
}

#[test]
fn a_voter_moves_for_the_learner_that_only_its_store_can_hold() {
    let mut world = InstantCluster::new(&ZONES, [one_of(1, 1).voters(&[5, 1, 3]).build()]);
    let parts = set_rule(&mut world, &[(Voter, 3, "disk!=ssd"), (Learner, 1, "zone=c")]);
    world.plan();
    assert_eq!(audit(&world), RuleAudit { changing: 1, ..RuleAudit::default() });
    world.settle();
    let region = &world.regions[&RegionId(1)];
    assert!(is_met(&parts, &ZONES, region), "{}", world.history());
    assert_eq!(audit(&world), RuleAudit::default());
    let learner = region.region.peer_on(StoreId(5)).unwrap();
    assert_eq!(learner.id, peer_id(1, 5), "the voter was demoted, and not copied again");
}

#[test]
fn a_witness_and_a_voter_swap_stores_only_if_a_spare_store_can_vote_meanwhile() {
    for (stores, is_possible) in [
        (&["zone=a", "zone=b", "zone=c"][..], false),
        (&["zone=a", "zone=b", "zone=c", "zone=a"], true),
    ] {
        let mut world =
            InstantCluster::new(stores, [one_of(1, 1).voters(&[1, 3]).witness(2).build()]);
        let parts = [(Voter, 1, "zone=a"), (Voter, 1, "zone=b"), (Witness, 1, "zone=c")];
        let parts = set_rule(&mut world, &parts);
        world.settle();
        assert_eq!(is_met(&parts, stores, &world.regions[&RegionId(1)]), is_possible);
        let stranded = u64::from(!is_possible);
        assert_eq!(audit(&world), RuleAudit { stranded, ..RuleAudit::default() });
    }
}

#[test]
fn a_witness_replaces_a_lost_voter_if_the_rule_wants_one() {
    let stores = [""; 4];
    let mut world = InstantCluster::new(&stores, [one_of(1, 1).voters(&[1, 2, 3]).build()]);
    world.cluster.stores.set_state(StoreId(3), StoreState::Tombstone, Time(0));
    let parts = set_rule(&mut world, &[(Voter, 2, ""), (Witness, 1, "")]);
    world.settle();
    assert!(is_met(&parts, &stores, &world.regions[&RegionId(1)]), "{}", world.history());
    assert_eq!(audit(&world), RuleAudit::default());
}

#[test]
fn balance_evens_out_the_stores_and_never_undoes_a_rule() {
    const REGIONS: u64 = 60;
    let stores = ["zone=a", "zone=a", "zone=b", "zone=b", "zone=c", "zone=a,disk=ssd", "zone=b"];
    let region = |id| one_of(id, REGIONS).voters(&[1, 3, 5]).size(100 << 20).build();
    let mut world = InstantCluster::new(&stores, (1..=REGIONS).map(region));
    let parts = set_rule(&mut world, &[(Voter, 3, "!disk"), (Learner, 1, "zone=c")]);
    let mut met = Vec::new();
    for _ in 0..100 {
        world.round();
        let regions = world.regions.values().filter(|report| is_met(&parts, &stores, report));
        let now: Vec<RegionId> = regions.map(|report| report.region.id).collect();
        assert!(met.iter().all(|region| now.contains(region)), "{}", world.history());
        met = now;
    }
    assert_eq!(met.len() as u64, REGIONS);
    assert!(world.begun(OperatorKind::Region) > 0, "balance was at work");
    assert_eq!(world.cluster.regions.replica_count(StoreId(6)), 0);
    world.settle();
}

/// Prints its text if the test fails.
struct OnFailure(String);

impl Drop for OnFailure {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}", self.0);
        }
    }
}

fn pick<T: Copy>(random: &mut ChaCha8Rng, all: &[T]) -> T {
    all[random.random_range(0..all.len())]
}

/// Runs one random cluster. Returns whether its rule can be met, or `None` if its region could have no leader.
fn run(seed: u64) -> Option<bool> {
    use StoreState::{Offline, Tombstone, Up};
    const LABELS: [&str; 7] =
        ["zone=a", "zone=a,disk=ssd", "zone=b", "zone=b,disk=ssd", "zone=c", "zone=c,disk=hdd", ""];
    const ON: [&str; 10] = [
        "",
        "",
        "zone=a",
        "zone=c",
        "zone!=a",
        "zone=a,zone=b",
        "disk=ssd",
        "disk!=ssd",
        "disk",
        "!disk",
    ];
    let random = &mut ChaCha8Rng::seed_from_u64(seed);
    let stores: Vec<_> = (0..random.random_range(3..=7)).map(|_| pick(random, &LABELS)).collect();
    let states = [Up, Up, Up, Up, Up, Up, Up, Up, Up, Up, Offline, Tombstone];
    let states: Vec<_> = stores.iter().map(|_| pick(random, &states)).collect();
    let state = |peer: &Peer| states[peer.store.0 as usize - 1];

    let mut report = one_of(1, 1).build();
    report.region.peers.clear();
    for store in 1..=stores.len() as u64 {
        let voter = Peer::voter(peer_id(1, store), StoreId(store));
        let learner = Peer { role: Role::Learner, ..voter };
        let witness = Peer { witness: !report.region.peers.iter().any(|one| one.witness), ..voter };
        let choices = [voter, voter, voter, learner, witness].map(Some);
        report.region.peers.extend(pick(random, &[&choices[..], &[None; 3]].concat()));
    }
    let votes: Vec<_> = report.region.peers.iter().filter(|one| one.role == Role::Voter).collect();
    let live: Vec<_> = votes.iter().filter(|peer| state(peer) != Tombstone).collect();
    let had_witness = votes.iter().any(|peer| peer.witness);
    let had_lost_vote = live.len() < votes.len();
    if live.len() * 2 <= votes.len() || had_witness && votes.len() < 3 {
        return None;
    }
    report.leader = ***live.iter().find(|peer| !peer.witness)?;

    let mut parts = vec![(Voter, random.random_range(1..=3), pick(random, &ON))];
    for kind in [Voter, Learner, Learner, Witness] {
        let voters: usize = parts.iter().filter(|part| part.0 == Voter).map(|part| part.1).sum();
        if random.random_bool(0.35) && (kind != Witness || voters > 1) {
            parts.push((kind, 1, pick(random, &ON)));
        }
    }
    let mut world = InstantCluster::new(&stores, [report.clone()]);
    let parts = set_rule(&mut world, &parts);
    for (store, state) in (1..).map(StoreId).zip(&states) {
        world.cluster.stores.set_state(store, *state, Time(0));
    }
    let _shown = OnFailure(format!(
        "seed {seed}: {stores:?} {states:?} {parts:?} {:?}",
        report.region.peers
    ));
    world.settle();

    let up = || (1..).map(StoreId).zip(&stores).filter(|(id, _)| states[id.0 as usize - 1] == Up);
    let offers: Vec<Offer<'_>> = up().map(|(_, text)| (*text, None)).collect();
    let can_be_met = can_assign(&replicas_of(&parts), &offers);
    assert_eq!(shortages(&world.cluster.view(world.now), &parts).is_empty(), can_be_met);
    let end = &world.regions[&RegionId(1)];
    let met = is_met(&parts, &stores, end) && end.region.peers.iter().all(|one| state(one) == Up);
    let history = world.history();
    assert_eq!(audit(&world) == RuleAudit::default(), met, "the check is wrong:{history}");
    if can_be_met && !met {
        // A satisfiable rule may stay unmet only if a witness must be removed or added, and no
        // spare store could vote meanwhile.
        let has_spare = |report: &RegionReport, may_be: fn(&Part) -> bool| {
            up().any(|(store, text)| {
                report.region.peer_on(store).is_none_or(|peer| peer.role == Role::Learner)
                    && parts.iter().any(|part| may_be(part) && are_met(&part.on, &labels(text)))
            })
        };
        assert!(had_witness || parts.iter().any(|part| part.kind == Witness), "{history}");
        // A new witness cannot stand in for a lost voter, because it votes before it responds.
        let is_stuck = if had_lost_vote {
            !has_spare(end, |part| part.kind != Witness)
        } else {
            !has_spare(&report, |_| true)
        };
        assert!(is_stuck, "a spare store was there:{history}");
        assert_eq!(audit(&world), RuleAudit { stranded: 1, ..RuleAudit::default() }, "{history}");
    }
    Some(can_be_met)
}

#[test]
fn every_rule_that_some_assignment_meets_is_met_and_the_check_agrees() {
    let seeds = esker_testing::seeds(SEEDS);
    let (mut can_be_met, mut failed) = (Vec::new(), Vec::new());
    for seed in seeds.clone() {
        match std::panic::catch_unwind(|| run(seed)) {
            Ok(found) => can_be_met.extend(found),
            Err(_) => failed.push(seed),
        }
    }
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
    let count = |wanted| can_be_met.iter().filter(|found| **found == wanted).count() as u64;
    if esker_testing::seed().is_none() {
        let least = seeds.end / 8;
        assert!(count(true) > least && count(false) > least, "both kinds of rules were tried");
    }
}
