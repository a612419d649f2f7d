//! Tests of key counts, and of the compaction of dead data.

use std::time::Duration;

use esker_engine::{Cf, KvBatch};
use esker_model::StoreId;
use rand::SeedableRng;
use rand::distr::{Alphanumeric, SampleString};
use rand_chacha::ChaCha8Rng;

use crate::cluster::Cluster;

const VALUE_BYTES: usize = 512 << 10;
const VALUES: usize = 24;

fn reported_keys(cluster: &Cluster, region: u64) -> Option<u64> {
    let reports = cluster.machines[&StoreId(1)].sent.reports.lock();
    reports.get(&region).map(|report| report.approximate_keys)
}

fn file_bytes(cluster: &Cluster, store: u64) -> u64 {
    let usage = cluster.store(store).handle.engine().usage(Cf::Default, b"", None, &|| true);
    usage.unwrap().unwrap().file_bytes
}

#[test]
fn a_region_reports_its_live_keys_after_overwrites_deletes_and_a_split() {
    let mut cluster = Cluster::new(1);
    cluster.await_leader(1);
    for round in ["first", "second", "third"] {
        for number in 0..100 {
            cluster.put(&format!("key-{number:02}"), round);
        }
        cluster.store(1).handle.engine().persist().unwrap();
    }
    cluster.run_until("all keys are counted", |cluster| reported_keys(cluster, 1) == Some(100));
    for number in 60..100 {
        cluster.delete(&format!("key-{number:02}"));
    }
    cluster.run_until("deleted keys are not", |cluster| reported_keys(cluster, 1) == Some(60));
    let left = cluster.split(1, &["key-20"])[0].id.0;
    cluster.run_until("each part has its own", |cluster| {
        (reported_keys(cluster, left), reported_keys(cluster, 1)) == (Some(20), Some(40))
    });
}

#[test]
fn scans_leave_a_burst_of_writes_alone_and_resume_under_a_lasting_load() {
    fn run_under_load(cluster: &mut Cluster, seconds: u32) {
        let mut batch = KvBatch::new();
        for _ in 0..100 {
            batch.delete(Cf::Value, b"absent");
        }
        for _ in 0..10 * seconds {
            cluster.store(1).handle.engine().write(&batch).unwrap();
            cluster.run(Duration::from_millis(100));
        }
    }
    let mut cluster = Cluster::new(1);
    cluster.await_leader(1);
    for number in 0..10 {
        cluster.put(&format!("key-{number}"), "value");
    }
    cluster.run_until("all keys are counted", |cluster| reported_keys(cluster, 1) == Some(10));
    run_under_load(&mut cluster, 3);
    cluster.put("one more", "value");
    run_under_load(&mut cluster, 20);
    assert_eq!(reported_keys(&cluster, 1), Some(10));
    run_under_load(&mut cluster, 25);
    assert_eq!(reported_keys(&cluster, 1), Some(11));
}

/// Writes large values to the files of three stores, makes them obsolete with `kill`, and waits
/// until their space is reclaimed.
fn space_returns(kill: impl Fn(&mut Cluster, &str)) {
    let mut cluster = Cluster::replicated();
    let mut random = ChaCha8Rng::seed_from_u64(1);
    for number in 0..VALUES {
        cluster.put(
            &format!("blob/{number:02}"),
            &Alphanumeric.sample_string(&mut random, VALUE_BYTES),
        );
    }
    cluster.await_agreement(&[1, 2, 3]);
    for store in 1..=3 {
        cluster.store(store).handle.engine().persist().unwrap();
        assert!(file_bytes(&cluster, store) > (VALUES * VALUE_BYTES / 2) as u64);
    }
    for number in 0..VALUES {
        kill(&mut cluster, &format!("blob/{number:02}"));
        // Too few of the entries are deletions for RocksDB to notice.
        for note in 0..4 {
            cluster.put(&format!("blob/{number:02}/note-{note}"), "gone");
        }
    }
    cluster.run_until("every replica has its space back", |cluster| {
        (1..=3).all(|store| file_bytes(cluster, store) < VALUE_BYTES as u64 * 8)
    });
    assert_eq!(cluster.get("blob/07/note-3").as_deref(), Some("gone"));
}

#[test]
fn large_values_deleted_among_small_writes_give_their_space_back() {
    space_returns(Cluster::delete);
}

#[test]
fn large_values_replaced_by_small_ones_give_their_space_back() {
    space_returns(|cluster, key| cluster.put(key, "small"));
}
