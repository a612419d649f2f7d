//! States of format 1 that only a crash at a rare moment leaves. They are written into a saved
//! playground here, in the encoding of that format.

use std::fs;
use std::path::Path;

use esker::{Cluster, ClusterOptions};
use esker_engine::{Cf, EngineOptions, KvBatch, KvEngine, LogBatch, LogEngine, SstBuilder};
use esker_model::{PeerId, RegionId, Term};
use esker_raftstore::state::{RegionState, raft_state, region_state};
use esker_rpc::proto::metapb::{Region, RegionEpoch};
use prost::Message as _;

use super::fixture::{FORMAT_1, Fixture};

const REMOVED: u64 = 900;
const EMPTY: u64 = 901;

fn open(store: &Path) -> (KvEngine, LogEngine) {
    let options = EngineOptions::default();
    let kv = KvEngine::open(&store.join("kv"), &options).unwrap();
    (kv, LogEngine::open(&store.join("log"), &options).unwrap())
}

/// Some bytes, followed by numbers.
fn record(head: &[u8], numbers: &[u64]) -> Vec<u8> {
    head.iter().copied().chain(numbers.iter().flat_map(|number| number.to_be_bytes())).collect()
}

fn first_region(kv: &KvEngine) -> Region {
    let mut records = kv.snapshot().iter(Cf::Meta, b"r", Some(b"s"));
    records.seek_to_first();
    while records.valid().unwrap() {
        let region = Region::decode(&records.value()[2..]).unwrap();
        if region.start_key.is_empty() {
            return region;
        }
        records.next();
    }
    panic!("the store has no first region");
}

/// The first region's replica was new, and was killed while it installed its first snapshot.
fn interrupt_installation(store: &Path) {
    let (kv, log) = open(store);
    let region = first_region(&kv);
    let mut batch = KvBatch::new();
    for cf in [Cf::Default, Cf::Lock, Cf::Write] {
        let mut file = SstBuilder::new(&kv, &store.join(format!("snap/stem-{cf}.sst")), cf);
        let mut pairs = kv.snapshot().iter(cf, b"", Some(&region.end_key));
        pairs.seek_to_first();
        while pairs.valid().unwrap() {
            file.put(pairs.key(), pairs.value()).unwrap();
            pairs.next();
        }
        file.finish().unwrap().expect("the region has keys in each family");
        batch.delete_range(cf, b"", Some(&region.end_key));
        batch.put(cf, b"first/stale", b"\0");
    }
    let applied_key = record(b"a", &[region.id]);
    let applied = kv.get(Cf::Meta, &applied_key).unwrap().unwrap();
    let state = [b"\x01\x01", &applied[1..], b"\0\x0astem:0,1,2", &region.encode_to_vec()].concat();
    batch.put(Cf::Meta, &record(b"r", &[region.id]), &state);
    batch.delete(Cf::Meta, &applied_key);
    kv.write(&batch).unwrap();
    let mut batch = LogBatch::new();
    batch.remove(region.id);
    batch.put_state(region.id, &record(&[1], &[0; 6]));
    log.write(&batch).unwrap();
}

/// A removed replica, a peer that has voted and has no data, and a first start that did not end.
fn add_records(store: &Path) {
    let (kv, log) = open(store);
    fs::write(store.join("BOOTSTRAP"), first_region(&kv).encode_to_vec()).unwrap();
    let region_epoch = Some(RegionEpoch { conf_ver: 4, version: 2 });
    let removed = Region { id: REMOVED, region_epoch, ..Region::default() };
    let tombstone = [record(&[1, 2], &[9, 6]), removed.encode_to_vec()].concat();
    let mut batch = KvBatch::new();
    batch.put(Cf::Meta, &record(b"r", &[REMOVED]), &tombstone);
    kv.write(&batch).unwrap();
    let mut batch = LogBatch::new();
    for region in [REMOVED, EMPTY] {
        batch.put_state(region, &record(&[1], &[7, 33, 0, 0, 0, 0]));
    }
    log.write(&batch).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_finishes_a_snapshot_and_keeps_tombstones_and_votes() {
    let (fixture, root) = (Fixture::new(FORMAT_1, "playground"), tempfile::tempdir().unwrap());
    fixture.unpack(root.path());
    let store = root.path().join("node-3/store");
    add_records(&store);
    interrupt_installation(&store);

    let options = ClusterOptions { data_dir: Some(root.path().into()), ..Default::default() };
    let cluster = Cluster::start(options).await.unwrap();
    fixture.assert_served_by(cluster.placement_address()).await;
    cluster.stop().await;

    assert!(!store.join("BOOTSTRAP").exists());
    let (kv, log) = open(&store);
    let found = region_state(&kv, RegionId(REMOVED)).unwrap();
    let Some(RegionState::Tombstone { region, .. }) = found else { panic!("{found:?}") };
    assert_eq!(region.epoch.conf_ver, 5, "the first epoch that format 1 admitted");
    for region in [REMOVED, EMPTY] {
        let promised = raft_state(&log, RegionId(region)).unwrap().unwrap().hard_state;
        assert_eq!((promised.term, promised.vote), (Term(7), Some(PeerId(33))));
    }
}
