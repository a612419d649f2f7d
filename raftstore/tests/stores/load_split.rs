//! Tests of splits by load.

use std::time::Duration;

use esker_engine::Cf;
use esker_model::StoreId;
use esker_raftstore::{HotRegion, LoadLimits, StoreConfig};

use crate::cluster::{Cluster, TICK, config};

/// Requests in each tick: a thousand a second.
const IN_A_TICK: usize = 20;
const KEYS: usize = 1_000;

/// One store that leads one region. The region may be split when it has 60 % of the store's
/// requests.
fn alone() -> Cluster {
    let load_limits = LoadLimits { requests: 100, percent: 60 };
    let mut cluster = Cluster::with(1, StoreConfig { load_limits, ..config() });
    cluster.await_leader(1);
    cluster
}

fn key(number: usize) -> String {
    format!("key-{number:03}")
}

/// A number below [`KEYS`] for each request, without a pattern.
fn any(request: usize) -> usize {
    const FACTOR: u64 = 6_364_136_223_846_793_005;
    ((request as u64).wrapping_mul(FACTOR) >> 40) as usize % KEYS
}

/// Reads the key that `number` returns for each request, and occasionally writes it. Returns the
/// regions that the store wants split.
fn ask(
    cluster: &mut Cluster,
    time: Duration,
    mut number: impl FnMut(usize) -> usize,
) -> Vec<HotRegion> {
    let requests = (time.as_millis() / TICK.as_millis()) as usize * IN_A_TICK;
    for request in 0..requests {
        let key = key(number(request));
        let region = cluster.region_of(key.as_bytes());
        if request.is_multiple_of(IN_A_TICK) {
            let _written = cluster.start_put(1, &region, &key, "value").unwrap();
            cluster.run(TICK);
        } else {
            let context = Cluster::context(&region);
            let handle = &cluster.store(1).handle;
            let found = handle.lease_get(region.id, &context, Cf::Default, key.as_bytes());
            assert!(matches!(found, Some((Ok(_), _))), "the leader has no lease: {found:?}");
        }
    }
    std::mem::take(&mut *cluster.machines[&StoreId(1)].sent.hot.lock())
}

#[test]
fn a_hot_region_is_split_by_load_and_its_parts_are_not() {
    let mut cluster = alone();
    let hot = ask(&mut cluster, Duration::from_secs(20), any);
    let [hot] = &hot[..] else { panic!("one region is to be split, once: {hot:?}") };
    assert_eq!((hot.region.0, hot.percent), (1, 100));
    let traffic = cluster.machines[&StoreId(1)].sent.reports.lock()[&1].traffic;
    assert!(!traffic.is_below(500) && traffic.is_below(1_100), "{traffic:?}");
    let interval_ms = traffic.interval_ms.expect("a report says what time it covers");
    assert!((900..=1_100).contains(&(traffic.requests * 1_000 / interval_ms)), "{traffic:?}");
    let split_at = String::from_utf8(hot.key.to_vec()).unwrap();
    assert!((key(KEYS / 3)..key(KEYS * 2 / 3)).contains(&split_at), "{split_at}");
    let parts = cluster.split(1, &[&split_at]);
    for part in parts {
        cluster.await_leader(part.id.0);
    }
    let hot = ask(&mut cluster, Duration::from_secs(60), any);
    assert!(hot.is_empty(), "{hot:?}");
}

#[test]
fn a_region_with_one_hot_key_is_never_split() {
    let mut cluster = alone();
    let hot = |request: usize| if request.is_multiple_of(5) { any(request) } else { KEYS / 2 };
    let splits = ask(&mut cluster, Duration::from_secs(100), hot);
    assert!(splits.is_empty(), "{splits:?}");
}

#[test]
fn a_region_with_moving_load_is_not_split() {
    let mut cluster = alone();
    // The keys increase with time, which is a common write pattern.
    let rising = |request: usize| request / 100;
    let splits = ask(&mut cluster, Duration::from_secs(90), rising);
    assert!(splits.is_empty(), "{splits:?}");
}

#[test]
fn a_quiet_region_and_one_of_many_are_left_alone() {
    let mut cluster = alone();
    // Fifty requests a second.
    for _ in 0..40 {
        cluster.run(Duration::from_millis(380));
        assert!(ask(&mut cluster, TICK, any).is_empty());
    }
    let keys: Vec<String> = (1..4).map(|part| key(part * KEYS / 4)).collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    for part in cluster.split(1, &keys) {
        cluster.await_leader(part.id.0);
    }
    assert!(ask(&mut cluster, Duration::from_secs(30), any).is_empty());
}

#[test]
fn a_warm_region_is_split_only_when_placement_requests_it() {
    let mut cluster = alone();
    let keys: Vec<String> = (1..4).map(|part| key(part * KEYS / 4)).collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    for part in cluster.split(1, &keys) {
        cluster.await_leader(part.id.0);
    }
    assert!(ask(&mut cluster, Duration::from_secs(20), any).is_empty());
    let region = cluster.region_of(key(KEYS / 3).as_bytes());
    cluster.store(1).handle.request_load_split(region.id, region.epoch);
    let hot = ask(&mut cluster, Duration::from_secs(40), any);
    let [hot] = &hot[..] else { panic!("one region is to be split, once: {hot:?}") };
    assert!(hot.region == region.id && hot.percent < 50 && region.contains(&hot.key), "{hot:?}");
}
