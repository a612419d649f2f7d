//! Tests of deferred apply: a follower applies small writes together, and nothing waits for that.

use std::time::Duration;

use esker_engine::Cf;
use esker_model::{KeyRange, StoreId};
use esker_raftstore::config::{MAX_DEFERRED_APPEND_BYTES, MAX_DEFERRED_ENTRIES};
use esker_raftstore::{Mutation, RequestContext, StoreConfig};

use crate::cluster::{self, Cluster, TICK, value};

/// A quiescent region that store 1 leads, and whose log is never truncated.
fn cluster() -> Cluster {
    cluster_with(cluster::config())
}

fn cluster_with(config: StoreConfig) -> Cluster {
    let mut cluster = Cluster::replicated_with(StoreConfig { log_gc_threshold: 1_000, ..config });
    cluster.transfer(1, 1);
    cluster.run(Duration::from_secs(1));
    cluster
}

/// Writes `entries` entries without advancing the time. A follower knows that all but the last are
/// committed.
fn put(cluster: &mut Cluster, entries: u64) {
    (1..=entries).for_each(|number| cluster.put("a", &number.to_string()));
}

/// The committed entries that store 2 has not applied.
fn deferred(cluster: &mut Cluster) -> u64 {
    let status = cluster.status(2, 1).unwrap();
    status.commit.0 - status.applied.0
}

#[test]
fn a_follower_applies_small_writes_together_up_to_a_bound() {
    let mut cluster = cluster();
    for committed in 0..3 * MAX_DEFERRED_ENTRIES {
        put(&mut cluster, 1);
        assert_eq!(deferred(&mut cluster), committed % MAX_DEFERRED_ENTRIES);
    }
    cluster.run(cluster.config.heartbeat_interval + TICK);
    let applied = [1, 2].map(|store| cluster.status(store, 1).unwrap().applied);
    assert_eq!(applied[0], applied[1], "a heartbeat ends the deferral");
}

#[test]
fn a_slow_stream_of_writes_is_deferred_for_about_a_heartbeat_interval() {
    let mut cluster = cluster();
    let pause = cluster.config.heartbeat_interval * 3 / 5;
    let lags = [(); 7].map(|()| {
        put(&mut cluster, 1);
        let lag = deferred(&mut cluster);
        cluster.run(pause);
        lag
    });
    assert_eq!(lags, [0, 1, 2, 0, 1, 2, 0]);
}

#[test]
fn a_large_append_or_one_that_is_no_plain_write_ends_the_deferral() {
    let large = vec![b'x'; MAX_DEFERRED_APPEND_BYTES].into();
    for mutation in [
        Mutation::Put { cf: Cf::Default, key: "b".into(), value: large },
        Mutation::DeleteRange { cf: Cf::Default, range: KeyRange::all() },
    ] {
        let mut cluster = cluster();
        put(&mut cluster, 4);
        assert_eq!(deferred(&mut cluster), 3);
        let region = cluster.region_of(b"a");
        let (store, context) = (&cluster.store(1).handle, Cluster::context(&region));
        let _writing = store.write(region.id, context, vec![mutation]).start().unwrap();
        cluster.settle();
        assert_eq!(deferred(&mut cluster), 0);
        put(&mut cluster, 1);
        assert_eq!(deferred(&mut cluster), 0, "the entry itself is not deferred");
    }
}

#[test]
fn a_follower_that_is_short_of_log_cache_or_log_quota_defers_nothing() {
    const LIMIT: usize = 64 << 10;
    for (config, expected) in [
        (cluster::config(), 3),
        (StoreConfig { log_cache: LIMIT, ..cluster::config() }, 0),
        (StoreConfig { log_bytes: LIMIT as u64, ..cluster::config() }, 0),
    ] {
        let mut cluster = cluster_with(config);
        cluster.put("b", &"x".repeat(LIMIT / 2));
        put(&mut cluster, 4);
        assert_eq!(deferred(&mut cluster), expected);
    }
}

#[test]
fn a_follower_read_waits_for_no_deferral() {
    let mut cluster = cluster();
    put(&mut cluster, 4);
    // An entry that cannot commit, because the followers' disks hang.
    for store in [2, 3] {
        cluster.machines.get_mut(&StoreId(store)).unwrap().stuck_disk = true;
    }
    let region = cluster.region_of(b"a");
    let _writing = cluster.start_put(1, &region, "a", "uncommitted").unwrap();
    cluster.settle();
    assert_eq!(deferred(&mut cluster), 4);
    let context = RequestContext { replica_read: true, ..Cluster::context(&region) };
    let mut response = cluster.start_read(2, &region, context);
    cluster.settle();
    assert_eq!(value(&response.try_recv().unwrap().unwrap(), "a").as_deref(), Some("4"));
}

#[test]
fn a_follower_that_hears_nobody_applies_at_its_election_timeout() {
    let mut cluster = cluster();
    put(&mut cluster, 4);
    assert_eq!(deferred(&mut cluster), 3);
    cluster.isolate(2);
    cluster.run(cluster.config.election_timeout * 3 / 2 + TICK);
    assert_eq!(cluster.local(2, "a").as_deref(), Some("3"));
}

#[test]
fn a_new_leader_serves_the_writes_that_it_had_deferred() {
    let mut cluster = cluster();
    put(&mut cluster, 4);
    assert_eq!(deferred(&mut cluster), 3);
    cluster.transfer(1, 2);
    assert_eq!(cluster.get("a").as_deref(), Some("4"));
}
