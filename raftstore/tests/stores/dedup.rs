//! Tests of deduplication: a write that is sent more than once takes effect once.
//!
//! The scenarios use write tags, as Esker's client does. The first one also runs without tags, and
//! then loses the later write.

use std::time::Duration;

use esker_engine::Cf;
use esker_model::{KeyRange, LogIndex, PeerChange, Region, RegionId, StoreId};
use esker_raftstore::{
    Admin, CompareAndSwap, Mutation, RequestContext, RequestError, ResponseReceiver, StoreConfig,
    Swap, WriteResult, WriteTag, dedup_records,
};

use crate::cluster::{Cluster, TICK, bytes, config};

/// One attempt of a put. It may be delivered long after the client sent it.
#[derive(Clone)]
struct Attempt {
    region: Region,
    context: RequestContext,
    key: &'static str,
    value: &'static str,
}

impl Attempt {
    fn new(
        cluster: &Cluster,
        key: &'static str,
        value: &'static str,
        tag: Option<WriteTag>,
    ) -> Self {
        let region = cluster.region_of(key.as_bytes());
        let context = RequestContext { tag, ..Cluster::context(&region) };
        Attempt { region, context, key, value }
    }

    /// Another attempt of the same write, addressed to the region's current descriptor.
    fn again(&self, cluster: &Cluster) -> Self {
        Attempt::new(cluster, self.key, self.value, self.context.tag)
    }

    fn start(&self, cluster: &mut Cluster) -> ResponseReceiver<WriteResult> {
        let leader = cluster.await_leader(self.region.id.0);
        self.start_at(cluster, leader)
    }

    fn start_at(&self, cluster: &Cluster, leader: u64) -> ResponseReceiver<WriteResult> {
        let Attempt { region, context, key, value } = self;
        cluster
            .start_put_with(leader, region, *context, key, value)
            .expect("the inbox has capacity")
    }

    fn finish(&self, cluster: &mut Cluster) -> Result<WriteResult, RequestError> {
        let response = self.start(cluster);
        await_response(cluster, response)
    }
}

fn await_response(
    cluster: &mut Cluster,
    mut response: ResponseReceiver<WriteResult>,
) -> Result<WriteResult, RequestError> {
    let mut found = None;
    cluster.run_until("a response", |_| {
        found = response.try_recv().ok();
        found.is_some()
    });
    found.unwrap()
}

/// An attempt and the write that follows it, both acknowledged: the key holds `later`.
fn early_and_later(cluster: &mut Cluster, fenced: bool) -> Attempt {
    let tag = |cluster: &Cluster, number, horizon| fenced.then(|| cluster.tag(number, horizon));
    let early = Attempt::new(cluster, "k", "early", tag(cluster, 1, LogIndex(0)));
    let done = early.finish(cluster).expect("written");
    let later = Attempt::new(cluster, "k", "later", tag(cluster, 2, done.index));
    later.finish(cluster).expect("written");
    early
}

#[test]
fn a_first_attempt_that_arrives_late_does_not_overwrite_what_came_after_the_second() {
    for fenced in [false, true] {
        let mut cluster = Cluster::replicated();
        let late = early_and_later(&mut cluster, fenced);
        assert_eq!(cluster.get("k").as_deref(), Some("later"));
        late.finish(&mut cluster).expect("it has happened");
        // Without a tag, the late attempt overwrites the acknowledged write. That is the anomaly
        // that tags prevent.
        let expected = if fenced { "later" } else { "early" };
        assert_eq!(cluster.get("k").as_deref(), Some(expected));
        cluster.await_agreement(&[1, 2, 3]);
    }
}

#[test]
fn both_attempts_with_anothers_write_between_take_effect_once() {
    for fenced in [false, true] {
        let mut cluster = Cluster::led_by(1);
        let tag = fenced.then(|| cluster.tag(1, LogIndex(0)));
        let first = Attempt::new(&cluster, "k", "A", tag);
        // The entry reaches the followers' logs, and its leader dies before it can respond.
        let mut response = first.start(&mut cluster);
        cluster.machines.get_mut(&StoreId(1)).unwrap().stuck_apply = true;
        cluster.settle();
        assert!(response.try_recv().is_err(), "the outcome is unknown");
        cluster.crash(1);
        let leader = cluster.await_leader(1);
        cluster.run_until("the new leader serves", |cluster| {
            cluster.store(leader).handle.holds_lease(RegionId(1))
        });
        assert_eq!(cluster.get("k").as_deref(), Some("A"), "seen");
        cluster.put("k", "B");
        first.again(&cluster).finish(&mut cluster).expect("it has happened");
        let expected = if fenced { "B" } else { "A" };
        assert_eq!(cluster.get("k").as_deref(), Some(expected), "A, B, and then A again?");
        cluster.start(StoreId(1));
        cluster.await_agreement(&[1, 2, 3]);
    }
}

#[test]
fn attempts_that_share_an_entry_take_effect_once_and_the_untagged_beside_them_always() {
    let mut cluster = Cluster::replicated();
    let tag = cluster.tag(1, LogIndex(0));
    let attempt = Attempt::new(&cluster, "k", "A", Some(tag));
    let untagged = |value| Attempt::new(&cluster, "k", value, None);
    let between = [untagged("B"), untagged("C")];
    let mut responses = Vec::new();
    // All of them wait for the worker's next turn.
    let leader = cluster.await_leader(1);
    for each in [&between[0], &attempt, &between[1], &attempt] {
        responses.push(each.start_at(&cluster, leader));
    }
    let mut indexes = Vec::new();
    for response in responses {
        indexes.push(await_response(&mut cluster, response).expect("done").index);
    }
    assert!(indexes.iter().all(|index| *index == indexes[0]), "one entry: {indexes:?}");
    assert_eq!(cluster.get("k").as_deref(), Some("C"));
    cluster.await_agreement(&[1, 2, 3]);
}

#[test]
fn a_store_that_got_the_region_by_a_snapshot_knows_what_was_applied() {
    let mut cluster = Cluster::led_by(1);
    cluster.isolate(3);
    let late = early_and_later(&mut cluster, true);
    for number in 0..60 {
        cluster.put(&format!("other-{number}"), "x");
    }
    cluster.run(Duration::from_secs(10));
    let before = cluster.snapshots_carried;
    cluster.heal();
    cluster.await_agreement(&[1, 2, 3]);
    assert!(cluster.snapshots_carried > before, "it came by its log");
    cluster.transfer(1, 3);
    late.finish(&mut cluster).expect("it has happened");
    assert_eq!(cluster.get("k").as_deref(), Some("later"));
    // The store still has the tag after a crash that loses its unflushed data.
    cluster.restart(3);
    cluster.transfer(1, 3);
    late.finish(&mut cluster).expect("it has happened");
    assert_eq!(cluster.get("k").as_deref(), Some("later"));
    cluster.await_agreement(&[1, 2, 3]);
}

#[test]
fn a_restart_forgets_nothing_whether_the_engine_was_flushed_or_the_log_is_applied_again() {
    for flushed in [false, true] {
        let mut cluster = Cluster::replicated();
        let late = early_and_later(&mut cluster, true);
        cluster.await_agreement(&[1, 2, 3]);
        for store in 1..=3 {
            if flushed {
                cluster.store(store).handle.engine().persist().unwrap();
            }
            cluster.crash(store);
        }
        for store in 1..=3 {
            cluster.start(StoreId(store));
        }
        late.finish(&mut cluster).expect("it has happened");
        assert_eq!(cluster.get("k").as_deref(), Some("later"));
        cluster.await_agreement(&[1, 2, 3]);
    }
}

#[test]
fn a_write_behind_the_horizon_is_refused_with_the_applied_index() {
    let mut cluster = Cluster::replicated_with(StoreConfig { dedup_capacity: 4, ..config() });
    let late = early_and_later(&mut cluster, true);
    let mut last = LogIndex(0);
    for number in 10..20 {
        let tag = cluster.tag(number, last);
        let other = Attempt::new(&cluster, "other", "x", Some(tag));
        last = match other.finish(&mut cluster) {
            Ok(done) => done.index,
            Err(RequestError::Forgotten { applied, .. }) => applied,
            Err(error) => panic!("{error}"),
        };
    }
    // While its leader applies nothing, all are proposed. The fifth evicts the first's tag.
    let leader = StoreId(cluster.await_leader(1));
    let tags = [20, 21, 22, 23, 24, 25].map(|number| cluster.tag(number, last));
    cluster.machines.get_mut(&leader).unwrap().stuck_apply = true;
    let mut responses = tags.map(|tag| {
        let response = Attempt::new(&cluster, "other", "y", Some(tag)).start(&mut cluster);
        cluster.settle();
        response
    });
    cluster.machines.get_mut(&leader).unwrap().stuck_apply = false;
    cluster.settle();
    let at_apply = responses[5].try_recv().unwrap();
    let entry = LogIndex(last.0 + 6);
    assert_eq!(at_apply, Err(RequestError::Forgotten { region: RegionId(1), applied: entry }));

    let refused = late.finish(&mut cluster);
    let Err(RequestError::Forgotten { applied, .. }) = refused else { panic!("{refused:?}") };
    assert_eq!(applied, entry);
    assert_eq!(cluster.get("k").as_deref(), Some("later"));
    // A new write can use that applied index as its horizon.
    let new = Attempt::new(&cluster, "k", "new", Some(cluster.tag(3, applied)));
    new.finish(&mut cluster).expect("written");
    assert_eq!(cluster.get("k").as_deref(), Some("new"));
    cluster.await_agreement(&[1, 2, 3]);
}

/// A region whose table has dropped the tag of its first write, and an attempt of a write whose tag
/// it still has. That attempt's horizon is now too old for a new write.
fn trimmed() -> (Cluster, Attempt) {
    let mut cluster = Cluster::replicated_with(StoreConfig { dedup_capacity: 1, ..config() });
    let [_, kept] = [1, 2].map(|sequence| {
        let tag = cluster.tag(sequence, LogIndex(0));
        let attempt = Attempt::new(&cluster, "k", "kept", Some(tag));
        attempt.finish(&mut cluster).expect("nothing was forgotten before it");
        attempt
    });
    cluster.await_agreement(&[1, 2, 3]);
    (cluster, kept)
}

#[test]
fn every_leader_refuses_a_write_behind_the_horizon_without_an_entry() {
    for leader in 1..=3 {
        let (mut cluster, _) = trimmed();
        cluster.transfer(1, leader);
        let before = Attempt::new(&cluster, "other", "x", None).finish(&mut cluster).unwrap().index;
        let stale = Attempt::new(&cluster, "k", "new", Some(cluster.tag(3, LogIndex(0))));
        let refused = stale.finish(&mut cluster);
        let Err(RequestError::Forgotten { applied, .. }) = refused else { panic!("{refused:?}") };
        assert_eq!((applied, cluster.get("k").as_deref()), (before, Some("kept")));

        let fresh = Attempt::new(&cluster, "k", "new", Some(cluster.tag(3, applied)));
        assert_eq!(fresh.finish(&mut cluster).expect("written").index, before.next());
        assert_eq!(cluster.get("k").as_deref(), Some("new"));
        cluster.await_agreement(&[1, 2, 3]);
    }
}

#[test]
fn a_retry_behind_the_horizon_succeeds_while_the_table_has_its_tag() {
    let (mut cluster, kept) = trimmed();
    cluster.put("k", "later");
    kept.finish(&mut cluster).expect("it has happened");
    assert_eq!(cluster.get("k").as_deref(), Some("later"));
}

#[test]
fn expired_tags_are_refused_and_take_no_space() {
    let mut cluster = Cluster::replicated();
    let late = early_and_later(&mut cluster, true);
    cluster.run(Duration::from_secs(40));
    let tag = cluster.tag(3, LogIndex(0));
    let other = Attempt::new(&cluster, "other", "x", Some(tag));
    other.finish(&mut cluster).expect("nothing was forgotten before it");
    assert!(matches!(late.finish(&mut cluster), Err(RequestError::Forgotten { .. })));
    assert_eq!(cluster.get("k").as_deref(), Some("later"));
    cluster.await_agreement(&[1, 2, 3]);
    for store in 1..=3 {
        let kv = cluster.store(store).handle.engine().clone();
        // Two records remain: the last entry's, and the index up to which tags are forgotten.
        assert_eq!(dedup_records(&kv, RegionId(1)).unwrap().len(), 2, "store {store}");
    }
}

#[test]
fn after_a_split_the_part_that_keeps_the_log_knows_and_the_other_refuses_what_was_meant_for_both() {
    let mut cluster = Cluster::replicated();
    let right = early_and_later(&mut cluster, true);
    let tag = cluster.tag(3, LogIndex(0));
    let left = Attempt::new(&cluster, "a", "early", Some(tag));
    left.finish(&mut cluster).expect("written");
    cluster.put("a", "later");
    cluster.split(1, &["f"]);
    for key in ["a", "k"] {
        let id = cluster.region_of(key.as_bytes()).id;
        cluster.await_leader(id.0);
    }
    // Neither part accepts the attempts as they were sent before the split.
    for late in [&right, &left] {
        let refused = late.finish(&mut cluster);
        assert!(matches!(refused, Err(RequestError::EpochNotMatch { .. })), "{refused:?}");
    }
    // The right part recognizes a retry, because it continues the log that the horizon refers to.
    assert_eq!(right.again(&cluster).region.id.0, 1);
    right.again(&cluster).finish(&mut cluster).expect("it has happened");
    assert_eq!(cluster.get("k").as_deref(), Some("later"));
    assert_eq!(cluster.get("a").as_deref(), Some("later"));
    // The left part begins a log of its own, and records what is written to it.
    assert_ne!(left.again(&cluster).region.id.0, 1, "and so no client sends it there");
    let tag = cluster.tag(4, LogIndex(0));
    let new = Attempt::new(&cluster, "a", "new", Some(tag));
    new.finish(&mut cluster).expect("written");
    cluster.put("a", "last");
    new.finish(&mut cluster).expect("it has happened");
    assert_eq!(cluster.get("a").as_deref(), Some("last"));
    cluster.await_agreement(&[1, 2, 3]);
}

#[test]
fn a_write_of_nothing_is_one_with_a_tag_too() {
    let mut cluster = Cluster::replicated();
    let region = cluster.region_of(b"k");
    let tag = Some(cluster.tag(1, LogIndex(0)));
    let context = RequestContext { tag, ..Cluster::context(&region) };
    for _ in 0..2 {
        let leader = cluster.await_leader(1);
        let handle = cluster.store(leader).handle.clone();
        let response = handle.write(region.id, context, Vec::new()).start().unwrap();
        await_response(&mut cluster, response).expect("nothing was written");
    }
    cluster.put("k", "served");
    cluster.await_agreement(&[1, 2, 3]);
}

#[test]
fn a_range_is_deleted_once() {
    let mut cluster = Cluster::replicated();
    let region = cluster.region_of(b"k");
    let tag = cluster.tag(1, LogIndex(0));
    let context = RequestContext { tag: Some(tag), ..Cluster::context(&region) };
    let delete = |cluster: &mut Cluster| {
        let leader = cluster.await_leader(1);
        let range = KeyRange::new(bytes("a"), Some(bytes("z"))).unwrap();
        let range = Mutation::DeleteRange { cf: Cf::Default, range };
        let handle = cluster.store(leader).handle.clone();
        let response = handle.write(region.id, context, vec![range]).start().unwrap();
        await_response(cluster, response).expect("deleted")
    };
    cluster.put("k", "old");
    delete(&mut cluster);
    assert_eq!(cluster.get("k"), None);
    cluster.put("k", "new");
    delete(&mut cluster);
    assert_eq!(cluster.get("k").as_deref(), Some("new"));
}

#[test]
fn a_compare_and_swap_that_is_repeated_happens_once_and_its_result_is_not_made_up() {
    let mut cluster = Cluster::replicated();
    let region = cluster.region_of(b"k");
    let tag = cluster.tag(1, LogIndex(0));
    let context = RequestContext { tag: Some(tag), ..Cluster::context(&region) };
    let swap = |cluster: &mut Cluster| {
        let leader = cluster.await_leader(1);
        let swap = Mutation::CompareAndSwap(CompareAndSwap {
            cf: Cf::Default,
            key: bytes("k"),
            expected: None,
            then: Swap::Put { value: bytes("swapped"), expires_at: None },
            now_s: 0,
        });
        let handle = cluster.store(leader).handle.clone();
        let response = handle.write(region.id, context, vec![swap]).start().unwrap();
        await_response(cluster, response)
    };
    assert!(swap(&mut cluster).expect("done").swap.expect("a result").swapped);
    cluster.delete("k");
    let repeated = swap(&mut cluster);
    assert!(matches!(repeated, Err(RequestError::Undetermined(_))), "{repeated:?}");
    assert_eq!(cluster.get("k"), None);
}

#[test]
fn a_removed_replica_deletes_its_dedup_table() {
    let mut cluster = Cluster::led_by(1);
    early_and_later(&mut cluster, true);
    cluster.await_agreement(&[1, 2, 3]);
    let kv = cluster.store(3).handle.engine().clone();
    assert_eq!(dedup_records(&kv, RegionId(1)).unwrap().len(), 2);
    let gone = *cluster.region_on(1, 1).unwrap().peer_on(StoreId(3)).unwrap();
    cluster.admin(1, &Admin::ChangePeers(vec![PeerChange::Remove(gone.into())]));
    cluster.run_until("store 3 holds nothing", |cluster| cluster.region_on(3, 1).is_none());
    cluster.run(TICK);
    assert_eq!(dedup_records(&kv, RegionId(1)).unwrap(), []);
}
