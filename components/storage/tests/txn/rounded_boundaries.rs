//! Raw requests of clients that know a region by rounded boundaries.

use esker_model::{Peer, Role, StoreId};
use esker_rpc::boundaries::rounded;

use crate::harness::*;

/// The stored end of the first region is `orders/2`, and its rounded end lies after all of these.
const KEYS: [&str; 3] = ["orders/1", "orders/2", "orders/2\0"];

/// Two regions with a leader on store 1, a follower on store 2 and a learner on store 3. Returns the first.
fn with_raw_boundary() -> (Stores, Endpoint) {
    let (c, _) = Stores::three();
    let whole = c.demote("a", 3);
    for key in KEYS {
        whole.ok(raw_put(key, 0));
    }
    let split = c.storage(1);
    c.run(split.split_at(whole.region.id, whole.region.epoch, keys(&["orders/2"]))).unwrap();
    c.until("all know both", || (1..=3).all(|id| c.storage(id).store().delegates().count() == 2));
    c.at("z");
    let first = c.at("a");
    c.await_followers(&first);
    (c, first)
}

/// The replica on a store, addressed as a client does that was shown these peers.
fn through(region: &Endpoint, peers: &[Peer], store: u64) -> Endpoint {
    let peer = peers.iter().find(|peer| peer.store == StoreId(store)).unwrap();
    region.on(store).with(|context| context.peer = Some(peer.into()))
}

fn scan_all() -> RawScanRequest {
    RawScanRequest { start_key: bytes("a"), limit: 10, ..Default::default() }
}

fn scanned(replica: &Endpoint) -> Vec<String> {
    replica.ok(scan_all()).kvs.iter().map(|pair| text(&pair.key)).collect()
}

#[test]
fn a_raw_scan_of_client_java_misses_no_key_on_any_replica() {
    let (c, first) = with_raw_boundary();
    let shown = rounded(&first.region, Some(StoreId(1))).unwrap();
    let role = |store| shown.peer_on(StoreId(store)).unwrap().role;
    assert_eq!([role(2), role(3)], [Role::Voter, Role::Learner], "it selects replicas by role");
    assert_eq!(scanned(&through(&first, &shown.peers, 1)), KEYS);
    for store in [2, 3] {
        assert_eq!(scanned(&through(&first, &shown.peers, store).replica(store)), KEYS);
        let stored = through(&first, &first.region.peers, store);
        assert_eq!(scanned(&stored.replica(store)), KEYS[..1]);
    }
    // It finds a new leader among the followers that it was shown.
    c.transfer("a", 2);
    assert_eq!(scanned(&through(&first, &shown.peers, 2)), KEYS);
}

#[test]
fn a_learner_gives_a_rounded_route_no_unmarked_leader() {
    let (c, first) = with_raw_boundary();
    let shown = rounded(&first.region, None).unwrap();
    let learner = through(&first, &shown.peers, 3);
    for error in [learner.refuses(scan_all()), learner.refuses(get("a", c.ts()))] {
        assert_eq!(error.not_leader.expect("it does not lead").leader, None);
    }
    assert_eq!(learner.replica(3).value("a", c.ts()), NONE, "it serves follower reads");

    // The client's next peer names the leader with its mark.
    let hint = through(&first, &shown.peers, 2).refuses(get("a", c.ts())).not_leader.unwrap();
    assert_eq!(scanned(&first.with(|context| context.peer = hint.leader)), KEYS);
}
