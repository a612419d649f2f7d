//! The pages that tools of the placement driver read and change a cluster by, on a real node.
//!
//! `http/examples.json` has an example of each page, as tools know it. A page must have all that its
//! example has.

use crate::common::eventually;
use crate::common::process::PATIENCE;
use esker::Node;
use serde_json::{Value, json};
use tikv_client::{Config, RawClient};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// A node, as tools see it.
struct Pages {
    address: String,
    store: u64,
    region: u64,
}

impl Pages {
    /// The status and the JSON of a page, after a request with this body. `null` means none.
    async fn send(&self, method: &str, path: &str, sent: &Value) -> (u16, Value) {
        let path = path
            .replace("{store}", &self.store.to_string())
            .replace("{region}", &self.region.to_string());
        let sent = if sent.is_null() { String::new() } else { sent.to_string() };
        // Under this version the page has no chunks, and ends with the connection.
        let head = format!("{method} {path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n", sent.len());
        let asked = async {
            let mut stream = TcpStream::connect(&self.address).await.expect("a connection");
            stream.write_all((head + &sent).as_bytes()).await.expect("written");
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.expect("read");
            answer
        };
        let answer = tokio::time::timeout(PATIENCE, asked).await.expect("an answer");
        let (head, page) = answer.split_once("\r\n\r\n").expect("a page");
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
        let page = serde_json::from_str(page);
        (status.expect("a status"), page.unwrap_or_else(|_| panic!("{method} {path}: {answer}")))
    }

    /// A page that there must be.
    async fn get(&self, path: &str) -> Value {
        let (status, page) = self.send("GET", path, &Value::Null).await;
        assert_eq!(status, 200, "{path}: {page}");
        page
    }

    /// A change that must succeed.
    async fn change(&self, method: &str, path: &str, sent: Value) -> Value {
        let (status, page) = self.send(method, path, &sent).await;
        assert_eq!(status, 200, "{method} {path} {sent}: {page}");
        page
    }
}

/// What a page lacks that its example has. Of a list, each part is compared with the example's first.
fn difference(example: &Value, page: &Value, at: &str) -> Option<String> {
    match (example, page) {
        (Value::Object(example), Value::Object(page)) => {
            example.iter().find_map(|(name, value)| {
                let at = format!("{at}.{name}");
                match page.get(name) {
                    Some(found) => difference(value, found, &at),
                    None => Some(format!("{at} is missing")),
                }
            })
        }
        (Value::Array(example), Value::Array(page)) => {
            let example = example.first()?;
            page.iter().find_map(|part| difference(example, part, &format!("{at}[]")))
        }
        (Value::Null, Value::Null)
        | (Value::Bool(_), Value::Bool(_))
        | (Value::Number(_), Value::Number(_))
        | (Value::String(_), Value::String(_)) => None,
        _ => Some(format!("{at} is {page}, and not like {example}")),
    }
}

async fn every_page_is_like_its_example(pages: &Pages) {
    let examples: Value = serde_json::from_str(include_str!("http/examples.json")).expect("JSON");
    for (path, example) in examples.as_object().expect("pages by their paths") {
        let page = pages.get(path).await;
        assert_eq!(difference(example, &page, "it"), None, "{path}: {page}");
    }
    // What the examples cannot say.
    let stores = pages.get("/pd/api/v1/stores").await;
    assert_eq!(stores["count"], 1);
    assert_eq!(stores["stores"][0]["store"]["id"], pages.store);
    assert_eq!(pages.get("/pd/api/v1/region/id/{region}").await["id"], pages.region);
    let stats = pages.get("/pd/api/v1/stats/region?start_key=&end_key=").await;
    assert_eq!(stats["store_leader_count"][pages.store.to_string()], stats["count"]);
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
        post(400, "/pd/api/v1/store/{store}/label", json!({ "zone": 7 })),
        post(400, "/pd/api/v1/store/{store}/weight", json!({ "leader": -1, "region": 1 })),
        post(400, "/pd/api/v1/store/{store}/limit", json!({ "rate": "much" })),
        post(400, "/pd/api/v1/store/{store}/limit", json!({ "rate": 1, "type": "odd" })),
        post(404, "/pd/api/v1/stores/limit", json!({ "rate": 1, "labels": { "zone": "a" } })),
        (400, "DELETE", "/pd/api/v1/store/{store}/label", json!({ "zone": "" })),
        get(400, "/pd/api/v1/operators?kind=odd"),
        get(400, "/pd/api/v1/operators/records?from=yesterday"),
        get(404, "/pd/api/v1/operators/999999"),
        delete(404, "/pd/api/v1/operators/999999"),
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
        (400, "PATCH", "/pd/api/v2/keyspaces/DEFAULT/config", json!({ "config": { "a": 1 } })),
        (400, "PUT", "/pd/api/v2/keyspaces/DEFAULT/state", json!({ "state": "odd" })),
        (400, "PUT", "/pd/api/v2/keyspaces/DEFAULT/state", json!({ "state": "disabled" })),
    ]
}

async fn bad_requests_are_refused_with_the_reason(pages: &Pages) {
    let settings = pages.get("/pd/api/v1/config").await;
    for (expected, method, path, sent) in refused() {
        let (status, page) = pages.send(method, path, &sent).await;
        assert_eq!(status, expected, "{method} {path}: {page}");
        assert!(page["error"].is_string() && page["type"].is_string(), "{method} {path}: {page}");
    }
    assert_eq!(pages.get("/pd/api/v1/config").await, settings);
}

async fn regions_are_cut_spread_and_merged(pages: &Pages) {
    let cut =
        pages.change("POST", "/pd/api/v1/regions/split", json!({ "split_keys": ["6D"] })).await;
    assert_eq!(cut["processed-percentage"], 100, "{cut}");
    let right = pages.get("/pd/api/v1/region/key/m").await;
    assert_eq!((&right["start_key"], &right["id"]), (&json!("6D"), &cut["regions-id"][0]));
    let left = pages.get("/pd/api/v1/region/key/a").await;
    let siblings = pages.get(&format!("/pd/api/v1/regions/sibling/{}", left["id"])).await;
    assert_eq!(siblings["regions"][0]["id"], right["id"]);
    let ids = json!({ "regions_id": [left["id"], right["id"]] });
    let spread = pages.change("POST", "/pd/api/v1/regions/scatter", ids).await;
    assert_eq!(spread["processed-percentage"], 100, "all are on the only store: {spread}");

    let merge = json!({
        "name": "merge-region",
        "source_region_id": left["id"],
        "target_region_id": right["id"],
    });
    eventually("the regions are to be merged", PATIENCE, async || {
        match pages.send("POST", "/pd/api/v1/operators", &merge).await {
            (200, _) => Ok(()),
            // Placement has yet to hear something of the new region.
            (503, why) => Err(why.to_string()),
            refused => panic!("{refused:?}"),
        }
    })
    .await;
    let ended = format!("/pd/api/v1/operators/{}", left["id"]);
    eventually("the regions are one again", PATIENCE, async || {
        match pages.get("/pd/api/v1/region/key/a").await["id"] == right["id"] {
            true => Ok(()),
            false => Err(pages.get(&ended).await.to_string()),
        }
    })
    .await;
    let text = pages.get(&ended).await;
    assert!(text.as_str().expect("a text").contains("status: SUCCESS"), "{text}");
}

/// The published client finds a key space that was made by a page, and has it to itself.
async fn a_new_key_space_can_be_used(pages: &Pages) {
    let path = "/pd/api/v2/keyspaces";
    let made = pages.change("POST", path, json!({ "name": "shop", "config": { "a": "1" } })).await;
    assert_eq!((&made["state"], &made["config"]["a"]), (&json!("ENABLED"), &json!("1")));
    let endpoints = || vec![pages.address.clone()];
    let config = Config::default().with_keyspace("shop");
    let shop = RawClient::new_with_config(endpoints(), config).await.expect("it is there");
    let config = Config::default().with_default_keyspace();
    let default = RawClient::new_with_config(endpoints(), config).await.expect("it always is");
    shop.put("k".to_owned(), "shop").await.expect("a write");
    default.put("k".to_owned(), "default").await.expect("a write");
    assert_eq!(shop.get("k".to_owned()).await.expect("a read").as_deref(), Some(&b"shop"[..]));
    let found = shop.scan("".to_owned().., 10).await.expect("a scan");
    assert_eq!(found.len(), 1, "{found:?}");
    let regions = pages.get(&format!("/pd/api/v1/regions/keyspace/id/{}", made["id"])).await;
    // The raw keys have a region, and the transactional ones another.
    assert_eq!(regions["count"], 2, "{regions}");

    let change = json!({ "config": { "a": null, "b": "2" }, "preconditions": { "a": "1" } });
    let path = "/pd/api/v2/keyspaces/shop";
    let changed = pages.change("PATCH", &format!("{path}/config"), change.clone()).await;
    assert_eq!(changed["config"], json!({ "b": "2" }));
    let (status, again) = pages.send("PATCH", &format!("{path}/config"), &change).await;
    assert_eq!(status, 409, "{again}");
    pages.change("PUT", &format!("{path}/state"), json!({ "state": "disabled" })).await;
    assert_eq!(pages.get(path).await["state"], "DISABLED");
    let first = pages.get("/pd/api/v2/keyspaces?limit=1").await;
    assert_eq!(first["next_page_token"], "1");
    let rest = pages.get("/pd/api/v2/keyspaces?page_token=1").await;
    assert_eq!(
        (&rest["keyspaces"][0]["name"], &rest["next_page_token"]),
        (&"shop".into(), &"".into())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn tools_read_and_change_a_node_by_its_pages() {
    let folder = tempfile::tempdir().expect("a folder");
    let node = Node::builder().data_dir(folder.path()).start().await.expect("a node");
    let client = node.client().await.expect("a client");
    client.put("kept", "v").await.expect("a write");
    let mut pages = Pages {
        address: node.address().to_owned(),
        store: node.store_id().expect("it has one").0,
        region: 0,
    };
    // One store has room for one replica, so nothing else happens to the regions.
    let replicas = json!({ "max-replicas": 1 });
    pages.change("POST", "/pd/api/v1/config/replicate", replicas).await;
    eventually("placement knows all regions", PATIENCE, async || {
        match pages.get("/pd/api/v1/regions/range-holes").await {
            holes if holes == json!([]) => Ok(()),
            holes => Err(holes.to_string()),
        }
    })
    .await;
    let found = pages.get("/pd/api/v1/region/key/kept").await;
    pages.region = found["id"].as_u64().expect("its id");

    every_page_is_like_its_example(&pages).await;
    let metrics = crate::common::http::page(&pages.address, "/metrics").await;
    let leaders = metrics.lines().find_map(|line| {
        line.strip_prefix("tikv_raftstore_region_count{type=\"leader\"} ")?.parse::<u64>().ok()
    });
    assert!(leaders > Some(0), "rolling updates count a store's leaders so: {metrics}");
    bad_requests_are_refused_with_the_reason(&pages).await;
    regions_are_cut_spread_and_merged(&pages).await;
    a_new_key_space_can_be_used(&pages).await;
    assert_eq!(client.get("kept").await.expect("a read").as_deref(), Some(&b"v"[..]));
    node.stop().await;
}
