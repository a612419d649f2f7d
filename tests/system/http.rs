//! The HTTP endpoints by which placement's tools read and change a cluster, on a real node.
//!
//! `http/examples.json` has an example of each response, as tools know it. A response must have all that its
//! example has.

use crate::common::eventually;
use crate::common::process::MAX_WAIT;
use esker::Node;
use serde_json::{Value, json};
use tikv_client::{Config, RawClient};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// A node, as tools see it.
struct Api {
    address: String,
    store: u64,
    region: u64,
}

impl Api {
    /// The status and the JSON of a response, after a request with this body. `null` means none.
    async fn send(&self, method: &str, path: &str, sent: &Value) -> (u16, Value) {
        let path = path
            .replace("{store}", &self.store.to_string())
            .replace("{region}", &self.region.to_string());
        let sent = if sent.is_null() { String::new() } else { sent.to_string() };
        // Under this version the response has no chunks, and ends with the connection.
        let head = format!("{method} {path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n", sent.len());
        let asked = async {
            let mut stream = TcpStream::connect(&self.address).await.expect("a connection");
            stream.write_all((head + &sent).as_bytes()).await.expect("written");
            let mut response = String::new();
            stream.read_to_string(&mut response).await.expect("read");
            response
        };
        let response = tokio::time::timeout(MAX_WAIT, asked).await.expect("a response");
        let (head, json_body) = response.split_once("\r\n\r\n").expect("a body");
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
        let json_body = serde_json::from_str(json_body);
        (
            status.expect("a status"),
            json_body.unwrap_or_else(|_| panic!("{method} {path}: {response}")),
        )
    }

    /// The response of an endpoint that must exist.
    async fn get(&self, path: &str) -> Value {
        let (status, json_body) = self.send("GET", path, &Value::Null).await;
        assert_eq!(status, 200, "{path}: {json_body}");
        json_body
    }

    /// A change that must succeed.
    async fn change(&self, method: &str, path: &str, sent: Value) -> Value {
        let (status, json_body) = self.send(method, path, &sent).await;
        assert_eq!(status, 200, "{method} {path} {sent}: {json_body}");
        json_body
    }
}

/// What a response lacks that its example has. Of a list, each part is compared with the example's first.
fn difference(example: &Value, json_body: &Value, at: &str) -> Option<String> {
    match (example, json_body) {
        (Value::Object(example), Value::Object(json_body)) => {
            example.iter().find_map(|(name, value)| {
                let at = format!("{at}.{name}");
                match json_body.get(name) {
                    Some(found) => difference(value, found, &at),
                    None => Some(format!("{at} is missing")),
                }
            })
        }
        (Value::Array(example), Value::Array(json_body)) => {
            let example = example.first()?;
            json_body.iter().find_map(|part| difference(example, part, &format!("{at}[]")))
        }
        (Value::Null, Value::Null)
        | (Value::Bool(_), Value::Bool(_))
        | (Value::Number(_), Value::Number(_))
        | (Value::String(_), Value::String(_)) => None,
        _ => Some(format!("{at} is {json_body}, and not like {example}")),
    }
}

async fn every_endpoint_matches_its_example(api: &Api) {
    let examples: Value = serde_json::from_str(include_str!("http/examples.json")).expect("JSON");
    for (path, example) in examples.as_object().expect("responses by their paths") {
        let json_body = api.get(path).await;
        assert_eq!(difference(example, &json_body, "it"), None, "{path}: {json_body}");
    }
    // What the examples cannot say.
    let stores = api.get("/pd/api/v1/stores").await;
    assert_eq!(stores["count"], 1);
    assert_eq!(stores["stores"][0]["store"]["id"], api.store);
    assert_eq!(api.get("/pd/api/v1/region/id/{region}").await["id"], api.region);
    let stats = api.get("/pd/api/v1/stats/region?start_key=&end_key=").await;
    assert_eq!(stats["store_leader_count"][api.store.to_string()], stats["count"]);
    let spread = api.get("/pd/api/v1/stats/region?use_hot&start_key=&end_key=&engine=tikv").await;
    assert_eq!(spread["store_leader_count"][api.store.to_string()], spread["count"]);
}

/// Requests with impossible parameters, or for what is not supported, and the status of the refusal.
fn refused() -> Vec<(u16, &'static str, &'static str, Value)> {
    let get = |status, path| (status, "GET", path, Value::Null);
    let post = |status, path, sent| (status, "POST", path, sent);
    let delete = |status, path| (status, "DELETE", path, Value::Null);
    vec![
        get(400, "/pd/api/v1/region/id/0"),
        get(400, "/pd/api/v1/region/id/x"),
        get(400, "/pd/api/v1/region/id/9223372036854775808"),
        get(400, "/pd/api/v1/region/key/zz?format=hex"),
        get(400, "/pd/api/v1/region/key/a?format=base64"),
        get(400, "/pd/api/v1/regions/key?limit=0"),
        get(400, "/pd/api/v1/regions/key?limit=1000000000"),
        get(400, "/pd/api/v1/regions/key?limit=-2"),
        get(400, "/pd/api/v1/regions/key?key=b&end_key=a"),
        get(404, "/pd/api/v1/regions/sibling/999999"),
        get(400, "/pd/api/v1/regions/store/0"),
        get(400, "/pd/api/v1/regions/store/1?type=odd"),
        get(400, "/pd/api/v1/regions/keyspace/id/16777215"),
        get(404, "/pd/api/v1/regions/check/odd"),
        get(400, "/pd/api/v1/regions/check/hist-size?bound=0"),
        get(400, "/pd/api/v1/regions/check/hist-keys?bound=-1"),
        get(400, "/pd/api/v1/regions/writeflow?limit=0"),
        get(406, "/pd/api/v1/regions/cpu"),
        get(404, "/pd/api/v1/regions/odd"),
        get(400, "/pd/api/v1/regions/replicated?startKey=6"),
        get(400, "/pd/api/v1/stats/region?start_key=b&end_key=a"),
        post(400, "/pd/api/v1/regions/split", json!({})),
        post(400, "/pd/api/v1/regions/split", json!({ "split_keys": ["zz"] })),
        post(400, "/pd/api/v1/regions/split", json!({ "split_keys": vec!["61"; 20_000] })),
        post(400, "/pd/api/v1/regions/scatter", json!({ "regions_id": [0] })),
        post(400, "/pd/api/v1/regions/scatter", json!([1])),
        get(400, "/pd/api/v1/stores?state=odd"),
        delete(404, "/pd/api/v1/members/name/nobody"),
        delete(404, "/pd/api/v1/members/id/999999"),
        post(404, "/pd/api/v1/leader/transfer/nobody", Value::Null),
        get(404, "/pd/api/v1/store/999999"),
        delete(404, "/pd/api/v1/store/999999"),
        delete(400, "/pd/api/v1/store/{store}?force=perhaps"),
        // There is no other.
        delete(400, "/pd/api/v1/store/{store}"),
        delete(400, "/pd/api/v1/store/{store}?force=true"),
        post(400, "/pd/api/v1/store/{store}/state?state=odd", json!({})),
        post(400, "/pd/api/v1/store/{store}/label", json!({ "zone": [7] })),
        post(400, "/pd/api/v1/store/{store}/weight", json!({ "leader": -1, "region": 1 })),
        post(400, "/pd/api/v1/store/{store}/limit", json!({ "rate": "much" })),
        post(400, "/pd/api/v1/store/{store}/limit", json!({ "rate": 1, "type": "odd" })),
        post(404, "/pd/api/v1/stores/limit", json!({ "rate": 1, "labels": { "zone": "a" } })),
        (400, "DELETE", "/pd/api/v1/store/{store}/label", json!({ "zone": "" })),
        get(400, "/pd/api/v1/operators?kind=odd"),
        get(406, "/pd/api/v1/stats/region?engine=tiflash"),
        get(400, "/pd/api/v1/operators/records?from=yesterday"),
        get(404, "/pd/api/v1/operators/999999"),
        delete(404, "/pd/api/v1/operators/999999"),
        delete(400, "/pd/api/v1/operators?region_id=1"),
        post(400, "/pd/api/v1/operators", json!({})),
        post(400, "/pd/api/v1/operators", json!({ "name": "odd" })),
        post(400, "/pd/api/v1/operators", json!({ "name": "transfer-leader", "region_id": 1 })),
        post(
            404,
            "/pd/api/v1/operators",
            json!({ "name": "transfer-leader", "region_id": 999_999, "to_store_id": 1 }),
        ),
        post(
            400,
            "/pd/api/v1/schedulers/balance-leader-scheduler",
            json!({ "delay": 1_u64 << 40 }),
        ),
        post(404, "/pd/api/v1/schedulers/odd", json!({ "delay": 1 })),
        post(400, "/pd/api/v1/config", json!({})),
        post(400, "/pd/api/v1/config", json!({ "odd": 1 })),
        post(400, "/pd/api/v1/config/replicate", json!({ "max-replicas": 0 })),
        post(400, "/pd/api/v1/config/replicate", json!({ "max-replicas": "many" })),
        post(406, "/pd/api/v1/config?ttlSecond=0", json!({ "max-replicas": 1 })),
        post(406, "/pd/api/v1/config", json!({ "enable-placement-rules": "false" })),
        get(404, "/pd/api/v1/config/rule/pd/odd"),
        get(404, "/pd/api/v1/config/rule_group/odd"),
        get(404, "/pd/api/v1/config/rules/region/999999"),
        get(400, "/pd/api/v1/config/rules/key/zz"),
        post(400, "/pd/api/v1/config/rules", json!({})),
        post(400, "/pd/api/v1/config/rule", json!({ "group_id": "a", "id": "b", "role": "odd" })),
        post(400, "/pd/api/v1/config/rules/batch", json!([{ "action": "odd", "id": "b" }])),
        delete(400, "/pd/api/v1/config/rule/pd/default"),
        // A range that is empty, and stores that there are not.
        post(
            400,
            "/pd/api/v1/config/rule",
            json!({
                "group_id": "a", "id": "b", "role": "voter", "count": 1,
                "start_key": "62", "end_key": "61",
            }),
        ),
        post(
            400,
            "/pd/api/v1/config/placement-rule/a",
            json!({ "rules": [{ "id": "b", "role": "voter", "count": 5 }] }),
        ),
        post(400, "/pd/api/v1/config/placement-rule", json!([])),
        delete(406, "/pd/api/v1/config/placement-rule/a?regexp"),
        delete(400, "/pd/api/v1/gc/safepoint/gc_worker"),
        post(403, "/pd/api/v1/admin/reset-ts", json!({ "tso": "1" })),
        post(400, "/pd/api/v1/admin/reset-ts", json!({ "tso": "late" })),
        post(403, "/pd/api/v1/admin/base-alloc-id", json!({ "id": "18446744073709551615" })),
        get(404, "/pd/api/v2/keyspaces/none"),
        get(400, "/pd/api/v2/keyspaces/id/-1"),
        get(400, "/pd/api/v2/keyspaces?limit=0"),
        get(400, "/pd/api/v2/keyspaces?page_token=x"),
        post(400, "/pd/api/v2/keyspaces", json!({ "name": "no name" })),
        (400, "PATCH", "/pd/api/v2/keyspaces/DEFAULT/config", json!({ "config": { "a": [1] } })),
        (400, "PUT", "/pd/api/v2/keyspaces/DEFAULT/state", json!({ "state": "odd" })),
        (400, "PUT", "/pd/api/v2/keyspaces/DEFAULT/state", json!({ "state": "disabled" })),
    ]
}

async fn bad_requests_are_refused_with_the_reason(api: &Api) {
    let settings = api.get("/pd/api/v1/config").await;
    for (expected, method, path, sent) in refused() {
        let (status, json_body) = api.send(method, path, &sent).await;
        assert_eq!(status, expected, "{method} {path}: {json_body}");
        assert!(
            json_body["error"].is_string() && json_body["type"].is_string(),
            "{method} {path}: {json_body}"
        );
    }
    assert_eq!(api.get("/pd/api/v1/config").await, settings);
}

async fn regions_are_split_spread_and_merged(api: &Api) {
    let split =
        api.change("POST", "/pd/api/v1/regions/split", json!({ "split_keys": ["6D"] })).await;
    assert_eq!(split["processed-percentage"], 100, "{split}");
    let right = api.get("/pd/api/v1/region/key/m").await;
    assert_eq!((&right["start_key"], &right["id"]), (&json!("6D"), &split["regions-id"][0]));
    let left = api.get("/pd/api/v1/region/key/a").await;
    let siblings = api.get(&format!("/pd/api/v1/regions/sibling/{}", left["id"])).await;
    assert_eq!(siblings["regions"][0]["id"], right["id"]);
    let ids = json!({ "regions_id": [left["id"], right["id"]] });
    let spread = api.change("POST", "/pd/api/v1/regions/scatter", ids).await;
    assert_eq!(spread["processed-percentage"], 100, "all are on the only store: {spread}");

    let merge = json!({
        "name": "merge-region",
        "source_region_id": left["id"],
        "target_region_id": right["id"],
    });
    eventually("the regions are to be merged", MAX_WAIT, async || {
        match api.send("POST", "/pd/api/v1/operators", &merge).await {
            (200, _) => Ok(()),
            // Placement has yet to hear something of the new region.
            (503, why) => Err(why.to_string()),
            refused => panic!("{refused:?}"),
        }
    })
    .await;
    let ended = format!("/pd/api/v1/operators/{}", left["id"]);
    eventually("the regions are one again", MAX_WAIT, async || {
        if api.get("/pd/api/v1/region/key/a").await["id"] == right["id"] {
            Ok(())
        } else {
            Err(api.get(&ended).await.to_string())
        }
    })
    .await;
    let text = api.get(&ended).await;
    assert!(text.as_str().expect("a text").contains("status: SUCCESS"), "{text}");
}

/// The published client finds a key space that was made over HTTP, and has it to itself.
async fn a_new_key_space_can_be_used(api: &Api) {
    let path = "/pd/api/v2/keyspaces";
    let made = api.change("POST", path, json!({ "name": "shop", "config": { "a": "1" } })).await;
    assert_eq!((&made["state"], &made["config"]["a"]), (&json!("ENABLED"), &json!("1")));
    let endpoints = || vec![api.address.clone()];
    let config = Config::default().with_keyspace("shop");
    let shop = RawClient::new_with_config(endpoints(), config).await.expect("it is there");
    let config = Config::default().with_default_keyspace();
    let default = RawClient::new_with_config(endpoints(), config).await.expect("it always is");
    shop.put("k".to_owned(), "shop").await.expect("a write");
    default.put("k".to_owned(), "default").await.expect("a write");
    assert_eq!(shop.get("k".to_owned()).await.expect("a read").as_deref(), Some(&b"shop"[..]));
    let found = shop.scan("".to_owned().., 10).await.expect("a scan");
    assert_eq!(found.len(), 1, "{found:?}");
    let regions = api.get(&format!("/pd/api/v1/regions/keyspace/id/{}", made["id"])).await;
    // The raw keys have a region, and the transactional ones another.
    assert_eq!(regions["count"], 2, "{regions}");

    let change = json!({ "config": { "a": null, "b": "2" }, "preconditions": { "a": "1" } });
    let path = "/pd/api/v2/keyspaces/shop";
    let changed = api.change("PATCH", &format!("{path}/config"), change.clone()).await;
    assert_eq!(changed["config"], json!({ "b": "2" }));
    let (status, again) = api.send("PATCH", &format!("{path}/config"), &change).await;
    assert_eq!(status, 409, "{again}");
    api.change("PUT", &format!("{path}/state"), json!({ "state": "disabled" })).await;
    assert_eq!(api.get(path).await["state"], "DISABLED");
    let first = api.get("/pd/api/v2/keyspaces?limit=1").await;
    assert_eq!(first["next_page_token"], "1");
    let remaining = api.get("/pd/api/v2/keyspaces?page_token=1").await;
    assert_eq!(
        (&remaining["keyspaces"][0]["name"], &remaining["next_page_token"]),
        (&"shop".into(), &"".into())
    );
}

async fn bodies_are_read_as_meant_or_refused_by_their_field(api: &Api) {
    let path = "/pd/api/v1/config/rule";
    // It overrides the default rule, so that one store is enough.
    let mut rule = json!({
        "group_id": "pd", "id": "orders", "start_key": "6f", "end_key": "70", "role": "voter",
        "count": 1, "index": 1, "override": true, "version": 3,
    });
    api.change("POST", path, rule.clone()).await;
    let stored = api.get(&format!("{path}/pd/orders")).await;
    assert_eq!([&stored["start_key"], &stored["end_key"]], ["6f", "70"]);
    api.change("DELETE", &format!("{path}/pd/orders"), Value::Null).await;

    let nested = json!({ "schedule": { "Max_Store_Down_Time": "1.5h" } });
    api.change("POST", "/pd/api/v1/config", nested).await;
    assert_eq!(api.get("/pd/api/v1/config/schedule").await["max-store-down-time"], "1h30m0s");

    rule["label_constraint"] = json!([{ "key": "zone", "op": "in", "values": ["a"] }]);
    let split = json!({ "name": "split-region", "region_id": 1, "policy": "scan", "keys": ["61"] });
    for (path, sent, named) in [
        ("config/rule", rule, "`label_constraint`"),
        ("config/rule", json!({ "id": "orders", "startKey": "6f" }), "`startKey`"),
        ("config?ttl=60", json!({ "merge-schedule-limit": 0 }), "`ttl`"),
        ("stores/limit", json!({ "rate": 1, "label": { "zone": "a" } }), "`label`"),
        ("stores/limit?ttlSecond=60", json!({ "rate": 1 }), "`ttlSecond`"),
        ("regions/scatter", json!({ "regions_id": [1], "start_key": "61" }), "`end_key`"),
        ("operators", split, "`keys`"),
    ] {
        let (status, refused) = api.send("POST", &format!("/pd/api/v1/{path}"), &sent).await;
        assert!(status == 400 && refused["error"].to_string().contains(named), "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tools_read_and_change_a_node_over_http() {
    let folder = tempfile::tempdir().expect("a folder");
    let node = Node::builder().data_dir(folder.path()).start().await.expect("a node");
    let client = node.client().await.expect("a client");
    client.put("kept", "v").await.expect("a write");
    let mut api = Api {
        address: node.address().to_owned(),
        store: node.store_id().expect("it has one").0,
        region: 0,
    };
    // One store can hold only one replica, so nothing else happens to the regions.
    let replicas = json!({ "max-replicas": 1 });
    api.change("POST", "/pd/api/v1/config/replicate", replicas).await;
    eventually("placement knows all regions", MAX_WAIT, async || {
        match api.get("/pd/api/v1/regions/range-holes").await {
            holes if holes == json!([]) => Ok(()),
            holes => Err(holes.to_string()),
        }
    })
    .await;
    let found = api.get("/pd/api/v1/region/key/kept").await;
    api.region = found["id"].as_u64().expect("its id");

    every_endpoint_matches_its_example(&api).await;
    let metrics = crate::common::http::fetch(&api.address, "/metrics").await;
    let leaders = metrics.lines().find_map(|line| {
        line.strip_prefix("tikv_raftstore_region_count{type=\"leader\"} ")?.parse::<u64>().ok()
    });
    assert!(leaders > Some(0), "rolling updates count a store's leaders so: {metrics}");
    bad_requests_are_refused_with_the_reason(&api).await;
    regions_are_split_spread_and_merged(&api).await;
    a_new_key_space_can_be_used(&api).await;
    bodies_are_read_as_meant_or_refused_by_their_field(&api).await;
    assert_eq!(client.get("kept").await.expect("a read").as_deref(), Some(&b"v"[..]));
    node.stop().await;
}
