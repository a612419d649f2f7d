//! Tests of inline apply: what a worker applies without its apply worker.

use std::time::Duration;

use esker_raftstore::StoreConfig;

use crate::cluster::{Cluster, config};

#[test]
fn writes_and_truncations_of_the_log_need_no_apply_worker() {
    let config = StoreConfig { inline_apply: 1 << 10, log_gc_threshold: 4, ..config() };
    let mut cluster = Cluster::replicated_with(config);
    cluster.put("k", "first");
    cluster.await_agreement(&[1, 2, 3]);
    cluster.settle();
    cluster.machines.values_mut().for_each(|machine| machine.stuck_apply = true);
    let before = cluster.status(1, 1).unwrap().last;
    for number in 0..10 {
        cluster.put("k", &number.to_string());
    }
    cluster.run(Duration::from_secs(10));
    let status = cluster.status(1, 1).unwrap();
    assert!(status.last.0 > before.0 + 10, "no truncation was proposed");
    assert_eq!(status.applied, status.last);
}
