//! Whole clusters keep each client to its own keys. `components/storage/tests/txn/ownership.rs` has every request.

use std::fmt::Debug;

use bytes::Bytes;
use esker::{ClusterOptions, KvClient, TxnClient};
use esker_client::bulk::{BulkClient, Space};
use esker_client::watch::Event;
use esker_model::KeyRange;
use esker_rpc::proto::etcdserverpb::PutRequest;
use esker_rpc::proto::etcdserverpb::kv_client::KvClient as EtcdClient;
use esker_rpc::proto::kvrpcpb::{ApiVersion, Context, RawGetRequest};
use esker_rpc::proto::tikvpb::tikv_client::TikvClient;
use tikv_client::{Config, RawClient, TransactionClient};

use crate::common::cluster::{Cluster, Nodes};
use crate::common::eventually;
use crate::common::http::{create_keyspace, set_keyspace_state};
use crate::common::process::MAX_WAIT;

async fn embedded() -> (esker::Cluster, KvClient, TxnClient) {
    let options = ClusterOptions { stores: 1, ..ClusterOptions::default() };
    let cluster = esker::Cluster::start(options).await.expect("the cluster starts");
    let kv = cluster.client().await.expect("it has a client");
    (cluster, kv.clone(), TxnClient::new(kv))
}

#[expect(clippy::result_large_err, reason = "it is the client's own error")]
async fn raw_client(address: &str, keyspace: &str) -> tikv_client::Result<RawClient> {
    let config = Config::default().with_keyspace(keyspace).with_timeout(MAX_WAIT);
    RawClient::new_with_config(vec![address], config).await
}

async fn txn_keys(client: &TxnClient) -> Vec<Bytes> {
    let snapshot = client.snapshot(client.timestamp().await.expect("a timestamp"));
    snapshot.scan("", "", 99).await.expect("a scan").into_iter().map(|(key, _)| key).collect()
}

#[track_caller]
fn assert_refused<T: Debug, E: Debug>(outcome: Result<T, E>, words: &str) {
    let has_words = matches!(&outcome, Err(error) if format!("{error:?}").contains(words));
    assert!(has_words, "{outcome:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plain_client_neither_sees_nor_deletes_the_keys_of_keyspaces_and_of_etcd() {
    let (cluster, kv, txns) = embedded().await;
    let address = cluster.placement_address();
    create_keyspace(address, "shop").await;
    let mut watch = txns.watch(KeyRange::all()).await.expect("a watch");
    let shop = raw_client(address, "shop").await.expect("a client");
    shop.put("order".to_owned(), "1").await.expect("a put");
    let config = Config::default().with_keyspace("shop").with_timeout(MAX_WAIT);
    let shop_txns = TransactionClient::new_with_config(vec![address], config).await.unwrap();
    let mut txn = shop_txns.begin_optimistic().await.expect("a timestamp");
    txn.put("stock".to_owned(), "1").await.expect("it is buffered");
    txn.commit().await.expect("a commit");
    let mut etcd = EtcdClient::connect(format!("http://{address}")).await.expect("a connection");
    etcd.put(PutRequest { key: "config".into(), value: "1".into(), lease: 0 }).await.unwrap();

    kv.put("plain", "1").await.expect("a put");
    kv.delete_range("a".."z").await.expect("a deletion");
    assert_eq!(kv.scan("", "", 99).await.expect("a scan"), []);
    assert_eq!(shop.get("order".to_owned()).await.expect("a get"), Some(b"1".to_vec()));
    let last = txns.put("z", "1").await.expect("a commit");
    assert_eq!(txn_keys(&txns).await, ["z"]);
    assert_refused(txns.delete(&b"x\0\0\x01stock"[..]).await, "belongs to the keyspace `shop`");
    assert_refused(txns.put(&b"x\xff\xff\xfdm"[..], "").await, "belongs to etcd's API");
    let mut watched = Vec::new();
    loop {
        match watch.next().await.expect("the watch goes on") {
            Event::Change(change) => watched.push(change.key),
            Event::Resolved(at) if at >= last => break,
            _ => {}
        }
    }
    assert_eq!(watched, ["z"]);
    drop(watch);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_takes_no_range_that_holds_plain_keys() {
    let (cluster, kv, txns) = embedded().await;
    let address = cluster.placement_address();
    let numbered =
        |first: u8, number: u32| Bytes::from([&[first][..], &number.to_be_bytes()].concat());
    // In the ranges of the ids 0, 1 and 2.
    kv.put(numbered(b'r', 7), "1").await.expect("a put");
    kv.put(numbered(b'r', 300), "1").await.expect("a put");
    txns.put(numbered(b'x', 600), "1").await.expect("a commit");
    create_keyspace(address, "shop").await;
    let shop =
        kv.placement().calls().load_keyspace("shop").await.expect("a response").expect("it exists");
    assert_eq!(shop.id, Some(4));
    assert_refused(raw_client(address, "DEFAULT").await.map(drop), "DEFAULT cannot be used");
    assert_eq!(kv.scan("", "", 99).await.expect("a scan").len(), 2);
    assert_eq!(txn_keys(&txns).await, [numbered(b'x', 600)]);

    kv.delete(numbered(b'r', 7)).await.expect("a deletion");
    let default = raw_client(address, "DEFAULT").await.expect("its range is empty now");
    default.put("k".to_owned(), "1").await.expect("a put");
    assert_refused(kv.put(numbered(b'r', 7), "1").await, "belongs to the keyspace `DEFAULT`");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_is_refused_from_the_moment_that_it_is_disabled_and_while_placement_is_down() {
    let mut nodes = Nodes::new(2, 1);
    nodes[0].add_args(&["--roles", "placement"]);
    nodes.start_all();
    nodes[1].ready().await;
    let (address, operator) = (nodes[0].address.clone(), nodes.connect().await);
    create_keyspace(&address, "shop").await;
    let shop = raw_client(&address, "shop").await.expect("a client");
    for _ in 0..3 {
        set_keyspace_state(&address, "shop", "enabled").await;
        shop.put("order".to_owned(), "1").await.expect("a put");
        set_keyspace_state(&address, "shop", "disabled").await;
        assert_refused(shop.get("order".to_owned()).await, "`shop` is not enabled");
    }
    operator.kv().put("plain", "1").await.expect("a put");
    nodes[0].kill().await;
    operator.kv().put("plain", "2").await.expect("plain keys need no placement");
    // The published client asks placement for the route after a refusal, so ask the store itself.
    let mut store = TikvClient::connect(format!("http://{}", nodes[1].address)).await.unwrap();
    let context = Some(Context { api_version: ApiVersion::V2.into(), ..Context::default() });
    let get = RawGetRequest { context, key: "r\0\0\x01order".into(), ..Default::default() };
    assert_refused(store.raw_get(get).await, "`shop` is not enabled");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_was_down_when_a_fence_began_enforces_it() {
    let mut cluster = Cluster::start(3).await;
    let (kv, absent) = (cluster.operator.kv().clone(), cluster.stores[2]);
    let bulk = BulkClient::new(TxnClient::new(kv.clone()));
    cluster.nodes[2].kill().await;
    let raw = Space::Raw(esker_client::bulk::Family::Default);
    let range = KeyRange::new("m".into(), Some("p".into())).expect("not empty");
    eventually("its regions have other leaders", MAX_WAIT, async || {
        let begun = bulk.begin_restore("first", "memory", &[(raw, range.clone())]).await;
        begun.map_err(|error| error.to_string())
    })
    .await;
    assert_refused(kv.get("n").await, "the restore first is unfinished");

    cluster.nodes[2].start();
    cluster.nodes[2].ready().await;
    eventually("it leads the fenced keys", MAX_WAIT, async || {
        let region = cluster.operator.regions_in(&range).await.remove(0);
        cluster.operator.transfer_leader(&region, absent).await
    })
    .await;
    assert_refused(kv.put("n", "1").await, "the restore first is unfinished");
    kv.put("a", "1").await.expect("other keys are served");
    bulk.end_restore("first").await.expect("it ends");
    kv.put("n", "1").await.expect("the fence is gone");
}
