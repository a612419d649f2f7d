//! Mutated bodies, queries and keys for the HTTP API. Every request gets a response, and none is an
//! internal error.

use axum::body::{Body, to_bytes};
use bytes::Bytes;
use esker::Node;
use esker_rpc::channel::Dialer;
use esker_rpc::members::forward_http;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};

use super::mutated;
use crate::common::process::MAX_WAIT;

/// Paths under `/pd/api/` that take a body, with one that is valid.
fn bodies(store: u64) -> Vec<(String, Value)> {
    let rule = json!({
        "group_id": "g", "id": "r", "index": 1, "start_key": "78", "end_key": "79", "role": "voter", "count": 1,
        "label_constraints": [{ "key": "zone", "op": "notIn", "values": ["a"] }], "location_labels": ["zone"],
    });
    let bundle =
        json!({ "group_id": "g", "group_index": 1, "group_override": false, "rules": [rule] });
    let of_store = |action| format!("v1/store/{store}/{action}");
    let fixed = [
        (
            "v1/config",
            json!({ "leader-schedule-limit": 4, "schedule": { "max-merge-region-size": 1 } }),
        ),
        ("v1/config/replicate", json!({ "max-replicas": 1, "location-labels": "zone" })),
        ("v1/config/rule", rule.clone()),
        ("v1/config/rules", json!([rule])),
        ("v1/config/rules/batch", json!([{ "action": "del", "group_id": "g", "id": "r" }])),
        ("v1/config/rule_group", json!({ "id": "g", "index": 1, "override": false })),
        ("v1/config/placement-rule?partial", json!([bundle])),
        ("v1/config/placement-rule/g", bundle.clone()),
        ("v1/regions/split", json!({ "split_keys": ["7a"], "retry_limit": 1 })),
        ("v1/regions/scatter", json!({ "regions_id": [2], "start_key": "78", "end_key": "79" })),
        (
            "v1/operators",
            json!({ "name": "transfer-leader", "region_id": 2, "to_store_id": store }),
        ),
        ("v1/schedulers", json!({ "name": "evict-leader-scheduler", "store_id": store })),
        ("v1/schedulers/all", json!({ "delay": 1 })),
        ("v1/stores/limit", json!({ "rate": 10, "type": "add-peer" })),
        ("v1/admin/base-alloc-id", json!({ "id": "5000" })),
        ("v2/keyspaces", json!({ "name": "shop", "config": { "a": "1" } })),
    ];
    let mut bodies = Vec::from(fixed.map(|(path, body)| (path.to_owned(), body)));
    bodies.push((of_store("label"), json!({ "zone": "b" })));
    bodies.push((of_store("weight"), json!({ "leader": 1, "region": 1.5 })));
    bodies
}

/// Paths that end where a key or a number is expected.
const QUERIES: [&str; 8] = [
    "v1/region/key/",
    "v1/region/id/",
    "v1/regions/key?key=",
    "v1/regions/key?format=hex&limit=1&end_key=",
    "v1/regions/replicated?endKey=&startKey=",
    "v1/stats/region?end_key=&start_key=",
    "v1/config/rules/key/",
    "v2/keyspaces?page_token=",
];

/// Replaces one value, at any depth, by an absurd one.
fn spoil(value: &mut Value, random: &mut ChaCha8Rng) {
    let mut parts: Vec<&mut Value> = match value {
        Value::Array(parts) => parts.iter_mut().collect(),
        Value::Object(parts) => parts.values_mut().collect(),
        _ => Vec::new(),
    };
    if !parts.is_empty() && random.random_ratio(7, 8) {
        let at = random.random_range(0..parts.len());
        return spoil(parts.swap_remove(at), random);
    }
    let absurd = json!([
        null,
        true,
        -1,
        0,
        u64::MAX,
        i64::MIN,
        1e308,
        "",
        "\u{0}é",
        "f".repeat(20_000),
        [],
        [[]],
        {}
    ]);
    *value = absurd.as_array().and_then(|all| all.choose(random)).cloned().unwrap_or_default();
}

#[tokio::test(flavor = "multi_thread")]
async fn whatever_reaches_a_route_gets_a_response_and_the_node_starts_again() {
    let folder = tempfile::tempdir().expect("a folder");
    let node = Node::builder().data_dir(folder.path()).start().await.expect("a node");
    node.client().await.expect("a client").put("kept", "v").await.expect("a write");
    let bodies = bodies(node.store_id().expect("a store").0);
    let mut random = ChaCha8Rng::seed_from_u64(esker_testing::seed().unwrap_or(1));
    let mut accepted = 0;
    for case in 0..esker_testing::scaled(900) {
        let (path, mut body) = bodies.choose(&mut random).cloned().expect("there are some");
        let (method, path, body) = match case % 3 {
            0 => ("POST", path, mutated(&body.to_string().into(), &mut random)),
            1 => {
                spoil(&mut body, &mut random);
                ("POST", path, body.to_string().into())
            }
            _ => {
                let keys =
                    [&b"6162"[..], b"ab\0\0\0\0\0\0\xF9", b"18446744073709551615", &[0xFF; 20]];
                let key = Bytes::copy_from_slice(keys.choose(&mut random).expect("there are some"));
                let escaped: String =
                    mutated(&key, &mut random).iter().map(|it| format!("%{it:02X}")).collect();
                (
                    "GET",
                    format!("{}{escaped}", QUERIES.choose(&mut random).expect("there are some")),
                    Bytes::new(),
                )
            }
        };
        let request = axum::http::Request::builder().method(method).uri(format!("/pd/api/{path}"));
        let request = request.body(Body::from(body.clone())).expect("a request");
        let response = forward_http(&Dialer::default(), node.address(), request, MAX_WAIT).await;
        let response = response.unwrap_or_else(|why| panic!("{method} {path} {body:?}: {why}"));
        assert_ne!(response.status(), 500, "{method} {path} {body:?}");
        accepted += usize::from(response.status().is_success());
        to_bytes(response.into_body(), usize::MAX).await.expect("a whole body");
    }
    assert!(accepted > 100, "only {accepted} requests got past validation");
    node.stop().await;
    let node = Node::builder().data_dir(folder.path()).start().await.expect("the node again");
    let kept = node.client().await.expect("a client").get("kept").await.expect("a read");
    assert_eq!(kept.as_deref(), Some(&b"v"[..]));
    node.stop().await;
}
