//! Tests of load balancing between a store's workers.

use std::collections::BTreeSet;
use std::time::Duration;

use esker_model::{RegionId, StoreId};
use esker_raftstore::StoreConfig;

use crate::cluster::{self, Cluster};

const KEYS: [&str; 16] =
    ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l", "m", "n", "o", "p"];

/// A region for each key, all led by store 1.
fn split_at_keys(config: StoreConfig) -> Cluster {
    let mut cluster = Cluster::replicated_with(config);
    cluster.split(1, &KEYS[1..]);
    for key in KEYS {
        let region = cluster.region_of(key.as_bytes()).id.0;
        cluster.await_leader(region);
        cluster.transfer(region, 1);
    }
    cluster
}

/// The worker of store 1 that runs the region of `key`.
fn place(cluster: &Cluster, key: &str) -> usize {
    let region = cluster.region_of(key.as_bytes()).id;
    cluster.store(1).handle.worker_of(region)
}

/// Writes to these keys for eight seconds, and checks that all writes complete.
fn write_to(cluster: &mut Cluster, keys: &[&str], with_stalls: bool) {
    let mut writing = Vec::new();
    for round in 0..400 {
        // From time to time, stall applying for longer than the interval at which workers compare
        // their loads.
        let stuck = with_stalls && round / 100 % 2 == 1;
        cluster.machines.get_mut(&StoreId(1)).unwrap().stuck_apply = stuck;
        for key in keys {
            let region = cluster.region_of(key.as_bytes());
            writing.push(cluster.start_put(1, &region, key, &round.to_string()).unwrap());
        }
        cluster.run(Duration::from_millis(20));
    }
    cluster.machines.get_mut(&StoreId(1)).unwrap().stuck_apply = false;
    cluster.run(Duration::from_secs(1));
    for mut write in writing {
        write.try_recv().expect("it is served").expect("nobody was deposed");
    }
}

#[test]
fn regions_leave_a_worker_that_has_too_much_to_do_and_nothing_is_lost() {
    let config = StoreConfig { worker_excess: 10, ..cluster::config() };
    let mut cluster = split_at_keys(config);
    // Some of the regions that have the same worker.
    let busy_worker = usize::from(KEYS.iter().filter(|key| place(&cluster, key) == 1).count() >= 8);
    let busy: Vec<&str> =
        KEYS.into_iter().filter(|key| place(&cluster, key) == busy_worker).collect();
    assert!(busy.len() >= 8);
    write_to(&mut cluster, &busy, true);
    let places: BTreeSet<usize> = busy.iter().map(|key| place(&cluster, key)).collect();
    assert_eq!(places.len(), 2, "both workers have some");
    // The regions that moved count towards their new worker's load.
    let given: Vec<&str> =
        busy.iter().copied().filter(|key| place(&cluster, key) != busy_worker).collect();
    assert!(given.len() >= 3, "{given:?}");
    write_to(&mut cluster, &given, false);
    assert!(given.iter().any(|key| place(&cluster, key) == busy_worker), "one has come back");
    for key in given {
        assert_eq!(cluster.get(key).as_deref(), Some("399"));
    }
    for key in busy {
        assert_eq!(cluster.get(key).as_deref(), Some("399"));
        let region = cluster.region_of(key.as_bytes()).id;
        assert!(cluster.store(1).handle.holds_lease(RegionId(region.0)));
    }
    cluster.await_agreement(&[1, 2, 3]);
}

#[test]
fn regions_stop_moving_under_a_steady_load() {
    let config = StoreConfig { workers: 4, worker_excess: 10, ..cluster::config() };
    let mut cluster = split_at_keys(config);
    let places = |cluster: &Cluster| KEYS.map(|key| place(cluster, key));
    // Only the first two workers have anything to do at first.
    let busy: Vec<&str> = KEYS.into_iter().filter(|key| place(&cluster, key) < 2).collect();
    let first = places(&cluster);
    write_to(&mut cluster, &busy, false);
    assert_ne!(places(&cluster), first);

    let mut seen = Vec::new();
    for round in 0..1_500 {
        for key in KEYS {
            let region = cluster.region_of(key.as_bytes());
            drop(cluster.start_put(1, &region, key, "steady").unwrap());
        }
        cluster.run(Duration::from_millis(20));
        if round >= 1_000 {
            seen.push(places(&cluster));
        }
    }
    seen.dedup();
    assert_eq!(seen.len(), 1, "moves in the last 10 of 30 s: {seen:?}");
}

#[test]
fn two_busy_workers_do_not_choose_the_same_idle_one() {
    let config = StoreConfig { workers: 4, worker_excess: 10, ..cluster::config() };
    let mut cluster = split_at_keys(config);
    cluster.run(Duration::from_secs(5));
    // The idle workers have their turns between those of the busy ones.
    let busy: Vec<&str> =
        KEYS.into_iter().filter(|key| [0, 3].contains(&place(&cluster, key))).collect();
    let count = |cluster: &Cluster| {
        [0, 1, 2, 3].map(|worker| busy.iter().filter(|key| place(cluster, key) == worker).count())
    };
    let before = count(&cluster);
    for _ in 0..150 {
        for key in &busy {
            let region = cluster.region_of(key.as_bytes());
            drop(cluster.start_put(1, &region, key, "value").unwrap());
        }
        cluster.run(Duration::from_millis(20));
        let after = count(&cluster);
        if after[0] < before[0] && after[3] < before[3] {
            assert!(after[1] > 0 && after[2] > 0, "from {before:?} to {after:?}");
            return;
        }
    }
    panic!("not both workers gave regions away: from {before:?} to {:?}", count(&cluster));
}
