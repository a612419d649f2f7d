//! Tests of merges.

use std::time::Duration;

use esker_model::{NewRegion, PeerChange, PeerId, PeerLocation, RegionId, StoreId};
use esker_raft::MessageBody;
use esker_raftstore::config::REPORT_ALL_WITHIN;
use esker_raftstore::envelope::{Address, Content};
use esker_raftstore::{Admin, RequestError, StoreConfig, state};

use crate::cluster::{Cluster, TICK, bytes, config, value};

/// Two regions with a key each, both led by store 1: the source, below `m`, and the target.
struct Pair {
    cluster: Cluster,
    source: u64,
    target: u64,
}

impl Pair {
    fn new() -> Pair {
        Pair::on(Cluster::replicated())
    }

    fn on(mut cluster: Cluster) -> Pair {
        cluster.put("a", "1");
        cluster.put("z", "2");
        let parts = cluster.split(1, &["m"]);
        let (source, target) = (parts[0].id.0, parts[1].id.0);
        for region in [source, target] {
            cluster.await_leader(region);
            cluster.transfer(region, 1);
        }
        cluster.await_agreement(&[1, 2, 3]);
        Pair { cluster, source, target }
    }

    fn merge(&mut self) {
        self.cluster.admin(self.source, &Admin::Merge { into: RegionId(self.target) });
    }

    #[track_caller]
    fn await_end(&mut self, stores: &[u64]) {
        let (source, target) = (self.source, self.target);
        self.cluster.run_until("the source is gone everywhere", |cluster| {
            stores.iter().all(|store| {
                let whole = cluster.region_on(*store, target);
                cluster.region_on(*store, source).is_none()
                    && whole.is_some_and(|region| region.contains(b"a") && region.contains(b"z"))
            })
        });
    }

    /// Steps until a follower on this store has told the source's leader that it is ready.
    fn run_until_ready(&mut self, store: u64) {
        self.cluster.carried = Some(Vec::new());
        for _ in 0..1000 {
            if !self.cluster.step() {
                self.cluster.run(TICK);
            }
            let carried = self.cluster.carried.as_mut().unwrap();
            if carried.drain(..).any(|message| {
                message.address.from.store == StoreId(store)
                    && matches!(message.content, Content::MergePrepared(_))
            }) {
                self.cluster.carried = None;
                return;
            }
        }
        panic!("store {store} was never ready");
    }

    /// Lets both regions stay quiescent for a while. Time is paused while messages are delivered,
    /// and a follower that quiesced at the moment of the merge would not notice that its leader has
    /// gone.
    fn rest(&mut self) {
        self.cluster.run(Duration::from_secs(2));
    }

    /// Runs until another store has told the source's replica on `store` that it is gone.
    fn run_until_reported(&mut self, store: u64) {
        let told = (RegionId(self.source), StoreId(store));
        self.cluster.carried = Some(Vec::new());
        self.cluster.run_until(&format!("store {store} is told"), |cluster| {
            let carried = cluster.carried.as_mut().unwrap();
            carried.drain(..).any(|message| {
                let Address { region, to, .. } = message.address;
                (region, to.store) == told && matches!(message.content, Content::Gone)
            })
        });
        self.cluster.carried = None;
    }

    /// Writes to the target until its leader has truncated the entries that store 3 needs.
    fn outrun_store_3(&mut self) {
        for n in 0..200 {
            self.cluster.put(&format!("new-{n}"), "y");
        }
        let target = self.target;
        self.cluster.run_until("the leader has forgotten what store 3 needs", |cluster| {
            let behind = cluster.status(3, target).unwrap().last;
            let leader = cluster.leader(target).unwrap_or(1);
            cluster.status(leader, target).is_some_and(|leader| leader.first > behind.next())
        });
    }

    fn begin_merge(&mut self) {
        let region = self.cluster.region_on(1, self.source).unwrap();
        let handle = self.cluster.store(1).handle.clone();
        let admin = Admin::Merge { into: RegionId(self.target) };
        drop(handle.admin(region.id, region.epoch, admin).start().unwrap());
    }
}

#[test]
fn a_region_is_merged_into_its_neighbour_and_all_its_data_survives_a_crash() {
    let mut pair = Pair::new();
    pair.merge();
    pair.await_end(&[1, 2, 3]);
    let cluster = &mut pair.cluster;
    assert_eq!(cluster.get("a").as_deref(), Some("1"));
    cluster.put("a", "3");
    cluster.put("b", "4");
    cluster.await_agreement(&[1, 2, 3]);
    for store in [1, 2, 3] {
        cluster.crash(store);
    }
    for store in [1, 2, 3] {
        cluster.start(StoreId(store));
    }
    assert_eq!(cluster.get("a").as_deref(), Some("3"));
    assert_eq!(cluster.get("b").as_deref(), Some("4"));
    assert_eq!(cluster.get("z").as_deref(), Some("2"));
    pair.await_end(&[1, 2, 3]);
    // The merged region can be split again.
    pair.cluster.split(pair.target, &["m"]);
    pair.cluster.put("a", "5");
    pair.cluster.await_agreement(&[1, 2, 3]);
}

#[test]
fn regions_are_merged_on_stores_with_different_numbers_of_threads() {
    let mut pair = Pair::new();
    let restart = |cluster: &mut Cluster, threads: [(usize, usize); 3]| {
        for (store, (workers, apply_workers)) in (1..).zip(threads) {
            cluster.crash(store);
            (cluster.config.workers, cluster.config.apply_workers) = (workers, apply_workers);
            cluster.start(StoreId(store));
        }
    };
    restart(&mut pair.cluster, [(3, 1), (1, 3), (7, 4)]);
    let regions = [pair.source, pair.target];
    let is_apart = |store| {
        let handle = &pair.cluster.store(store).handle;
        handle.worker_of(RegionId(regions[0])) != handle.worker_of(RegionId(regions[1]))
    };
    assert!(!is_apart(2) && (is_apart(1) || is_apart(3)), "some have both on one thread");
    for region in regions {
        pair.cluster.transfer(region, 1);
    }
    pair.cluster.put("b", "3");
    pair.merge();
    pair.await_end(&[1, 2, 3]);
    // Unflushed entries are replayed, on different threads than before.
    restart(&mut pair.cluster, [(1, 4), (7, 1), (3, 3)]);
    pair.await_end(&[1, 2, 3]);
    pair.cluster.put("c", "4");
    pair.cluster.await_agreement(&[1, 2, 3]);
    assert_eq!(pair.cluster.contents(1).len(), 4);
}

#[test]
fn a_placement_that_was_away_for_a_while_hears_which_region_was_merged() {
    let mut pair = Pair::new();
    pair.merge();
    pair.await_end(&[1, 2, 3]);
    let Pair { mut cluster, source, target } = pair;
    let leader = cluster.await_leader(target);
    // Placement knows the regions as they were when they quiesced, and keeps their ranges against
    // other reports for a long time.
    cluster.run(Duration::from_secs(70));
    cluster.store(leader).handle.report_all();
    cluster.run(REPORT_ALL_WITHIN);
    let reports = cluster.machines[&StoreId(leader)].sent.reports.lock();
    assert_eq!(reports[&target].absorbed, [RegionId(source)]);
}

#[test]
fn the_right_neighbour_is_merged_into_the_left_one_too() {
    let mut pair = Pair::new();
    (pair.source, pair.target) = (pair.target, pair.source);
    pair.merge();
    pair.await_end(&[1, 2, 3]);
    assert_eq!(pair.cluster.get("z").as_deref(), Some("2"));
}

#[test]
fn a_merge_is_given_up_when_a_replica_does_not_come_along_and_the_region_goes_on() {
    let mut pair = Pair::new();
    pair.cluster.machines.get_mut(&StoreId(3)).unwrap().stuck_apply = true;
    pair.merge();
    let before = pair.cluster.region_on(1, pair.source).unwrap();
    // The source serves no requests meanwhile, because another region may be about to own its keys.
    let mut read = pair.cluster.start_read(1, &before, Cluster::context(&before));
    let mut write = pair.cluster.start_put(1, &before, "a", "lost").unwrap();
    pair.cluster.settle();
    let nobody = Err(RequestError::NotLeader { region: before.id, leader: None });
    assert_eq!(read.try_recv().unwrap().map(|_| ()), nobody);
    assert_eq!(write.try_recv().unwrap().map(|_| ()), nobody);
    pair.cluster.run(Duration::from_secs(1));
    assert_eq!(pair.cluster.region_on(1, pair.source).unwrap(), before);
    pair.cluster.run(Duration::from_secs(3));
    pair.cluster.put("a", "3");
    pair.cluster.machines.get_mut(&StoreId(3)).unwrap().stuck_apply = false;
    pair.cluster.await_agreement(&[1, 2, 3]);
    pair.merge();
    pair.await_end(&[1, 2, 3]);
    assert_eq!(pair.cluster.get("a").as_deref(), Some("3"));
}

#[test]
fn a_merge_is_given_up_when_a_replica_of_the_target_does_not_come_along() {
    let mut pair = Pair::new();
    let target = RegionId(pair.target);
    pair.cluster.lose(move |message| {
        message.address.region == target && message.address.to.store == StoreId(3)
    });
    pair.cluster.put("z", "3");
    pair.cluster.run(Duration::from_secs(3));
    pair.merge();
    pair.cluster.run(Duration::from_secs(4));
    assert_eq!(pair.cluster.region_of(b"a").id, RegionId(pair.source));
    pair.cluster.put("a", "4");
}

#[test]
fn a_region_whose_neighbour_changes_first_is_not_merged() {
    let mut pair = Pair::new();
    pair.cluster.machines.get_mut(&StoreId(3)).unwrap().stuck_apply = true;
    pair.merge();
    pair.cluster.split(pair.target, &["t"]);
    pair.cluster.put("a", "3");
    pair.cluster.machines.get_mut(&StoreId(3)).unwrap().stuck_apply = false;
    pair.cluster.run(Duration::from_secs(3));
    pair.cluster.await_agreement(&[1, 2, 3]);
    assert!(pair.cluster.region_on(1, pair.source).is_some());
    assert_eq!(pair.cluster.get("a").as_deref(), Some("3"));
}

/// The target is split just before it would absorb the source. Both entries are in its log, and the
/// merge comes too late.
#[test]
fn a_region_that_goes_on_is_not_taken_over_by_an_entry_that_is_committed_later() {
    let mut pair = Pair::new();
    // The part that keeps the neighbour's id is still beside the region.
    (pair.source, pair.target) = (pair.target, pair.source);
    let (source, target) = (pair.source, pair.target);
    let stick_disks = |cluster: &mut Cluster, stuck: bool| {
        for store in [2, 3] {
            cluster.machines.get_mut(&StoreId(store)).unwrap().stuck_disk = stuck;
        }
    };
    // The source's leader waits for store 3. Meanwhile the target's split is not committed yet.
    pair.cluster.machines.get_mut(&StoreId(3)).unwrap().stuck_apply = true;
    pair.merge();
    stick_disks(&mut pair.cluster, true);
    let whole = pair.cluster.region_on(1, target).unwrap();
    let new = NewRegion { id: RegionId(901), peers: [902, 903, 904].map(PeerId).to_vec() };
    let split = Admin::Split { keys: vec![bytes("c")], regions: vec![new] };
    let handle = pair.cluster.store(1).handle.clone();
    let mut splitting = handle.admin(whole.id, whole.epoch, split).start().unwrap();
    pair.cluster.settle();
    // Now store 3 is ready. The leader proposes the merge to the target, and only store 1 receives
    // that entry.
    pair.cluster.lose(move |message| {
        let Address { region, from, .. } = message.address;
        (region, from.store) == (RegionId(target), StoreId(1))
    });
    pair.cluster.machines.get_mut(&StoreId(3)).unwrap().stuck_apply = false;
    pair.cluster.settle();
    stick_disks(&mut pair.cluster, false);
    pair.cluster.put("z", "3");
    assert!(splitting.try_recv().unwrap().is_ok(), "the split came first, and the region goes on");
    let log = pair.cluster.status(1, target).unwrap();
    assert!(log.applied < log.last, "the neighbour was not asked to take it over");

    pair.cluster.heal();
    pair.cluster.run_until("the neighbour's replicas are as far as its log", |cluster| {
        (1..=3).all(|store| {
            cluster.status(store, target).is_some_and(|status| status.applied >= log.last)
        })
    });
    assert_eq!(pair.cluster.get("z").as_deref(), Some("3"));
    assert!((1..=3).all(|store| pair.cluster.region_on(store, source).is_some()));
}

#[test]
fn a_store_that_crashes_before_it_hears_of_the_merge_carries_it_out_when_it_is_back() {
    for flushed in [false, true] {
        let mut pair = Pair::new();
        pair.begin_merge();
        pair.run_until_ready(3);
        if flushed {
            pair.cluster.store(3).handle.engine().persist().unwrap();
        }
        pair.cluster.crash(3);
        pair.await_end(&[1, 2]);
        pair.cluster.put("a", "3");
        pair.cluster.start(StoreId(3));
        pair.await_end(&[1, 2, 3]);
        pair.cluster.await_agreement(&[1, 2, 3]);
    }
}

#[test]
fn a_replica_that_gets_its_neighbours_data_by_a_snapshot_ends_with_its_own() {
    let mut pair = Pair::new();
    pair.begin_merge();
    pair.run_until_ready(3);
    pair.cluster.isolate(3);
    pair.await_end(&[1, 2]);
    pair.cluster.put("a", "3");
    pair.outrun_store_3();
    let carried = pair.cluster.snapshots_carried;
    pair.cluster.heal();
    pair.await_end(&[1, 2, 3]);
    pair.cluster.await_agreement(&[1, 2, 3]);
    assert!(pair.cluster.snapshots_carried > carried, "it came back without a snapshot");
    pair.cluster.crash(3);
    pair.cluster.start(StoreId(3));
    pair.await_end(&[1, 2, 3]);
    pair.cluster.await_agreement(&[1, 2, 3]);
}

/// Store 1 has applied the merge, and store 2 has not yet. Store 3 gets a later snapshot of the
/// target that lacks the source's keys, because a third region owns them by then.
#[test]
fn a_store_that_missed_a_merge_does_not_say_that_it_was_refused() {
    let mut pair = Pair::new();
    let (source, target) = (pair.source, pair.target);
    pair.rest();
    pair.begin_merge();
    pair.run_until_ready(3);
    pair.cluster.isolate(3);
    pair.cluster.machines.get_mut(&StoreId(2)).unwrap().stuck_apply = true;
    pair.await_end(&[1]);
    pair.cluster.put("a", "3");
    pair.cluster.split(target, &["m"]);
    pair.outrun_store_3();
    pair.cluster.heal();
    // The source's two remaining replicas are a majority, and are never told that the region is
    // gone.
    pair.cluster.lose(move |message| {
        message.address.region == RegionId(source) && matches!(message.content, Content::Gone)
    });
    pair.cluster.run_until("store 3 has the neighbour as it is now", |cluster| {
        cluster.region_on(3, target) == cluster.region_on(1, target)
    });
    // Long enough for store 3 to lead the region, whichever of them is elected first.
    pair.cluster.run(Duration::from_secs(10));
    for store in [2, 3] {
        let region = pair.cluster.region_on(store, source).unwrap();
        let mut read = pair.cluster.start_read(store, &region, Cluster::context(&region));
        pair.cluster.settle();
        let found = read.try_recv().unwrap().map(|view| value(&view, "a"));
        assert!(found.is_err(), "store {store} still serves the region, and has {found:?}");
    }

    pair.cluster.heal();
    pair.cluster.machines.get_mut(&StoreId(2)).unwrap().stuck_apply = false;
    pair.cluster.run_until("the last replica of the region has gone", |cluster| {
        cluster.region_on(3, source).is_none()
    });
    assert_eq!(pair.cluster.get("a").as_deref(), Some("3"));
    pair.cluster.put("a", "4");
    pair.cluster.await_agreement(&[1, 2, 3]);
}

/// The other stores already report the source as gone, while the entry that absorbs it has yet to
/// arrive.
#[test]
fn a_replica_that_was_merged_stays_until_its_neighbours_has_taken_it_over() {
    let mut pair = Pair::new();
    pair.rest();
    pair.begin_merge();
    pair.run_until_ready(3);
    // Store 3 hears no more of the neighbour.
    let target = RegionId(pair.target);
    pair.cluster.lose(move |message| {
        let Address { region, to, .. } = message.address;
        (region, to.store) == (target, StoreId(3))
    });
    pair.await_end(&[1, 2]);
    pair.run_until_reported(3);
    pair.cluster.heal();
    pair.cluster.put("a", "3");
    pair.await_end(&[1, 2, 3]);
    pair.cluster.await_agreement(&[1, 2, 3]);
}

/// The target's replica may still reach the entry that absorbs the source, and must then find the
/// source on its store.
#[test]
fn a_replica_that_was_merged_stays_until_its_neighbours_has_left() {
    let mut pair = Pair::new();
    let (source, target) = (pair.source, pair.target);
    pair.begin_merge();
    pair.run_until_ready(3);
    pair.cluster.machines.get_mut(&StoreId(3)).unwrap().stuck_apply = true;
    pair.await_end(&[1, 2]);
    let cluster = &mut pair.cluster;
    // Isolate store 3, so that it learns of its removal from other stores and not from its log.
    cluster.isolate(3);
    let away = *cluster.region_on(1, target).unwrap().peer_on(StoreId(3)).unwrap();
    cluster.admin(target, &Admin::ChangePeers(vec![PeerChange::Remove(away.into())]));
    cluster.heal();
    cluster.run_until("the neighbour's replica leaves", |cluster| {
        cluster.region_on(3, target).is_none()
    });
    cluster.run(Duration::from_secs(5));
    assert!(cluster.region_on(3, source).is_some(), "it left first");
    cluster.machines.get_mut(&StoreId(3)).unwrap().stuck_apply = false;
    cluster.run_until("store 3 is empty", |cluster| {
        cluster.region_on(3, source).is_none() && cluster.contents(3).is_empty()
    });
}

/// Store 3 was down while both regions left it and were merged. It gets a replica of the merged
/// region, and only then does its old replica of the source learn that it is gone.
#[test]
fn a_replica_that_leaves_after_its_region_was_taken_over_leaves_the_data_there() {
    let mut pair = Pair::new();
    let (source, target) = (pair.source, pair.target);
    // Store 3's replica prepares for the merge, but the leader never hears that, so the others
    // abort the merge.
    pair.cluster.broken_links.insert((StoreId(3), StoreId(1)));
    pair.merge();
    assert_eq!(pair.cluster.region_on(3, source), pair.cluster.region_on(1, source));
    pair.cluster.isolate(3);
    pair.cluster.put("a", "3");
    for region in [source, target] {
        let away = *pair.cluster.region_on(1, region).unwrap().peer_on(StoreId(3)).unwrap();
        pair.cluster.admin(region, &Admin::ChangePeers(vec![PeerChange::Remove(away.into())]));
    }
    pair.merge();
    pair.await_end(&[1, 2]);

    pair.cluster.heal();
    pair.cluster.lose(move |message| {
        let Address { region, to, .. } = message.address;
        (region, to.store) == (RegionId(source), StoreId(3))
    });
    pair.cluster.slow_snapshots.insert(RegionId(target));
    let location = PeerLocation { peer: PeerId(pair.cluster.allocate()), store: StoreId(3) };
    pair.cluster.admin(target, &Admin::ChangePeers(vec![PeerChange::AddLearner(location)]));
    pair.cluster.run_until("a snapshot is in flight", |cluster| {
        cluster.machines[&StoreId(1)].sent.has_snapshot_of(target)
    });
    // Stall the installer, so that the snapshot is installed first and the old replica's data is
    // removed afterwards.
    pair.cluster.machines.get_mut(&StoreId(3)).unwrap().stuck_installer = true;
    let carried = pair.cluster.snapshots_carried;
    pair.cluster.slow_snapshots.clear();
    pair.cluster.run_until("it has come", |cluster| cluster.snapshots_carried > carried);
    pair.cluster.heal();
    pair.run_until_reported(3);
    pair.cluster.machines.get_mut(&StoreId(3)).unwrap().stuck_installer = false;
    pair.cluster.await_agreement(&[1, 2, 3]);
    assert_eq!(pair.cluster.local(3, "a").as_deref(), Some("3"));
}

/// The merge was aborted, and a part of the source was merged later. Store 3 cannot distinguish
/// that from a merge of the whole source, and keeps the source's log until the target's snapshot is
/// durable.
#[test]
fn the_log_of_a_new_replica_is_not_dropped_with_that_of_a_merged_one() {
    let flush_after = Duration::from_secs(20);
    let config = StoreConfig { flush_after, flush_files_after: flush_after, ..config() };
    let mut pair = Pair::on(Cluster::replicated_with(config));
    // From right to left, because the right part of a split keeps the id.
    (pair.source, pair.target) = (pair.target, pair.source);
    let (source, target) = (pair.source, pair.target);
    pair.cluster.broken_links.insert((StoreId(3), StoreId(1)));
    pair.merge();
    pair.cluster.isolate(3);
    pair.cluster.put("z", "3");
    for region in [source, target] {
        let away = *pair.cluster.region_on(1, region).unwrap().peer_on(StoreId(3)).unwrap();
        pair.cluster.admin(region, &Admin::ChangePeers(vec![PeerChange::Remove(away.into())]));
    }
    let part = pair.cluster.split(source, &["t"])[0].id.0;
    pair.cluster.transfer(part, 1);
    pair.cluster.admin(part, &Admin::Merge { into: RegionId(target) });
    pair.cluster.run_until("it is merged", |cluster| cluster.region_on(2, part).is_none());

    pair.cluster.heal();
    pair.cluster.lose(move |message| {
        let Address { region, to, .. } = message.address;
        (region, to.store) == (RegionId(source), StoreId(3))
    });
    pair.cluster.add_replica(target, 3);
    pair.cluster.run_until("it has ended", |cluster| cluster.region_on(3, source).is_none());
    pair.cluster.heal();
    pair.cluster.add_replica(source, 3);
    pair.cluster.put("z", "4");
    pair.cluster.run(3 * flush_after);
    pair.cluster.put("z", "5");
    pair.cluster.await_agreement(&[1, 2, 3]);
    pair.cluster.crash(3);
    let (_, log) = pair.cluster.engines(StoreId(3));
    assert!(state::raft_state(&log, RegionId(source)).unwrap().is_some());
}

/// The target decides nothing for long, and the source's leaders change meanwhile. Found by the simulator's seed 469.
#[test]
fn a_replica_that_was_away_during_a_long_merge_catches_up_by_the_log() {
    let config = StoreConfig { log_gc_threshold: 2, log_gc_max_lag: 2, ..config() };
    let mut pair = Pair::on(Cluster::replicated_with(config));
    let (source, target) = (pair.source, RegionId(pair.target));
    pair.cluster.lose(move |message| {
        message.address.region == target || matches!(message.content, Content::MergePrepared(_))
    });
    pair.merge();
    pair.cluster.isolate(3);
    pair.cluster.run(Duration::from_secs(60));
    let last = |cluster: &mut Cluster, store| cluster.status(store, source).unwrap().last.0;
    assert!(last(&mut pair.cluster, 2) > last(&mut pair.cluster, 3) + 2);
    pair.cluster.crash(1);
    pair.cluster.heal();
    pair.cluster.put("a", "3");
}

/// Store 3 gets the target from a snapshot, and cannot tell the outcome of the merge. Store 1, the
/// next candidate for leadership, is down.
#[test]
fn a_leader_that_missed_a_refusal_transfers_leadership_to_a_replica_that_responds() {
    let mut pair = Pair::new();
    let (source, target) = (RegionId(pair.source), RegionId(pair.target));
    pair.cluster.lose(move |message| {
        (message.address.region, message.address.to.store) == (target, StoreId(3))
    });
    pair.outrun_store_3();
    let before = pair.cluster.region_on(2, target.0);
    pair.merge();
    let prepared = pair.cluster.region_on(2, source.0);
    pair.cluster.run_until("it is refused", |cluster| cluster.region_on(2, target.0) != before);
    pair.cluster.crash(1);
    assert_eq!(pair.cluster.region_on(2, source.0), prepared, "it is not rolled back yet");

    pair.cluster.lose(move |message| message.address.region == source);
    pair.cluster.run_until("store 3 has the target", |cluster| {
        cluster.region_on(3, target.0) == cluster.region_on(2, target.0)
    });
    pair.cluster.lose(move |message| {
        let Content::Consensus(sent) = &message.content else { return false };
        let Address { region, from, .. } = message.address;
        (region, from.store) == (source, StoreId(2))
            && matches!(sent.message.body, MessageBody::PreVote { .. })
    });
    pair.cluster.run_until("the merge is rolled back", |cluster| {
        cluster.region_on(3, source.0) != prepared
    });
    pair.cluster.put("a", "3");
}

#[test]
fn a_merge_that_cannot_be_is_refused_with_its_reason() {
    let mut pair = Pair::new();
    let parts = pair.cluster.split(pair.target, &["t"]);
    pair.cluster.await_leader(parts[0].id.0);
    let far = parts[1].id;
    pair.cluster.transfer(far.0, 1);
    let refused = |cluster: &mut Cluster, source: u64, into: RegionId| {
        let region = cluster.region_on(1, source).unwrap();
        let handle = cluster.store(1).handle.clone();
        let mut response =
            handle.admin(region.id, region.epoch, Admin::Merge { into }).start().unwrap();
        cluster.settle();
        response.try_recv().unwrap().unwrap_err().to_string()
    };
    let reason = refused(&mut pair.cluster, pair.source, far);
    assert!(reason.contains("not neighbours"), "{reason}");
    let reason = refused(&mut pair.cluster, pair.source, RegionId(99));
    assert!(reason.contains("no replica"), "{reason}");
    let near = parts[0].id;
    pair.cluster.transfer(near.0, 2);
    let reason = refused(&mut pair.cluster, pair.source, near);
    assert!(reason.contains("led by different stores"), "{reason}");
}
