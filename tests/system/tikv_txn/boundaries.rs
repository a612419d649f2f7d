//! Transactions beside boundaries that were made for raw keys, and raw keys that look like encoded ones.

use bytes::Bytes;
use esker::{Cluster, ClusterOptions};
use esker_model::limits::KEYS_TOP;
use esker_model::memcomparable::{decode, encode};
use esker_rpc::proto::pdpb::{self, pd_client::PdClient};
use esker_rpc::proto::tikvpb::tikv_client::TikvClient;
use esker_rpc::proto::{kvrpcpb, metapb};
use tikv_client::{Config, RawClient, TransactionClient};
use tonic::transport::{Channel, Endpoint};

use super::{Layout, Mode, now, pairs, snapshot};
use crate::common::operator::Operator;
use crate::common::process::{MAX_WAIT, run};
use crate::common::{MachineLock, eventually, undisturbed};

/// A cluster of one store that a test has for itself.
struct Small {
    cluster: Cluster,
    operator: Operator,
    _lock: MachineLock,
}

impl Small {
    async fn start() -> Small {
        Small::with(ClusterOptions::default()).await
    }

    async fn with(options: ClusterOptions) -> Small {
        let _lock = undisturbed().await;
        let options = ClusterOptions { stores: 1, ..options };
        let cluster = Cluster::start(options).await.expect("the cluster starts");
        let operator = Operator::connect(&[cluster.placement_address().to_owned()]).await;
        Small { cluster, operator, _lock }
    }

    fn address(&self) -> &str {
        self.cluster.placement_address()
    }

    async fn split(&self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) {
        let keys = keys.into_iter().map(|key| Bytes::copy_from_slice(key.as_ref()));
        self.operator.split(keys.collect(), 1, MAX_WAIT).await;
    }

    async fn id_at(&self, stored: &[u8]) -> u64 {
        let found =
            self.operator.placement().calls().region_by_key(Bytes::copy_from_slice(stored)).await;
        found.expect("placement responds").expect("a region").region.id.0
    }

    /// Runs a command that must succeed, and returns its notes.
    async fn esker(&self, line: &str) -> String {
        let words: Vec<_> = line.split(' ').chain(["--placement", self.address()]).collect();
        let finished = run(&words).await;
        assert!(finished.status.success(), "{line}: {finished:?}");
        finished.errors
    }

    async fn until_boundary(&self, stored: &[u8]) {
        eventually("a region begins there", MAX_WAIT, async || {
            let regions = self.operator.whole(1, MAX_WAIT).await;
            let found = regions.iter().any(|found| found.region.range.start() == stored);
            found.then_some(()).ok_or_else(|| format!("{regions:?}"))
        })
        .await;
    }

    /// A new connection to the node, which serves placement and the store.
    async fn connect(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address())).unwrap();
        endpoint.connect().await.expect("the node listens")
    }

    fn header(&self) -> Option<pdpb::RequestHeader> {
        let cluster_id = self.operator.placement().cluster_id();
        Some(pdpb::RequestHeader { cluster_id, ..Default::default() })
    }

    fn lookup(&self, key: impl Into<Bytes>) -> pdpb::GetRegionRequest {
        pdpb::GetRegionRequest {
            header: self.header(),
            region_key: key.into(),
            ..Default::default()
        }
    }

    /// A raw client that knows no region yet.
    async fn raw(&self) -> RawClient {
        RawClient::new(vec![self.address()]).await.expect("the client connects")
    }
}

/// Writes the keys, which are in order, and reads them back in every way.
async fn write_and_read(client: &TransactionClient, keys: &[&str], value: &str) {
    let mut txn = Mode::PESSIMISTIC.begin(client).await;
    for key in keys {
        txn.put(key.to_string(), value).await.expect("a put");
    }
    txn.commit().await.expect("a commit");
    let mut wanted: Vec<_> = keys.iter().map(|key| (Vec::from(*key), Vec::from(value))).collect();
    let at = now(client).await;
    let mut reader = snapshot(client, at.clone());
    for (key, value) in &wanted {
        assert_eq!(reader.get(key.clone()).await.expect("a get").as_ref(), Some(value));
    }
    assert_eq!(pairs(reader.scan(.., 100).await.expect("a scan")), wanted);
    wanted.reverse();
    assert_eq!(pairs(reader.scan_reverse(.., 100).await.expect("a scan")), wanted);
    client.scan_locks(&at, .., 100).await.expect("a walk over all regions");
}

/// A raw key as TiDB's codec makes them: an encoded name, and an id.
fn order(id: usize) -> Vec<u8> {
    [&encode(b"orders")[..], format!("{id:04}").as_bytes()].concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_work_whichever_boundaries_came_before_or_after_them() {
    let keys = ["a", "m", "m\0", "project", "projects", "projects/chunks/3", "projects~", "z"];
    for layout in Layout::ALL {
        let small = Small::start().await;
        let prefix: &[u8] = if matches!(layout, Layout::Plain) { b"" } else { b"x\0\0\0" };
        let raw = |keys: [&str; 3]| keys.map(|key| [prefix, key.as_bytes()].concat());
        small.split(raw(["\0", "m", "projects/chunks/2"])).await;
        let client = layout.client(small.address()).await;
        write_and_read(&client, &keys, "1").await;
        // A client's split refuses raw keys among transactional ones. Placement takes any stored key.
        let split_keys = raw(["b", "projects/chunks/4", "projects/chunks/6"]).map(Bytes::from);
        let (header, mut pd) = (small.header(), PdClient::new(small.connect().await));
        let request = pdpb::SplitRegionsRequest {
            header,
            split_keys: split_keys.to_vec(),
            ..Default::default()
        };
        eventually("placement has split at every key", MAX_WAIT, async || {
            let response = pd.split_regions(request.clone()).await.unwrap().into_inner();
            (response.finished_percentage == 100)
                .then_some(())
                .ok_or_else(|| format!("{response:?}"))
        })
        .await;
        for key in &split_keys {
            small.until_boundary(key).await;
        }
        write_and_read(&client, &keys, "2").await;

        let (left, right) = (layout.bound(b"m"), [prefix, b"projects/chunks/3"].concat());
        let (left, right) = (small.id_at(&left).await, small.id_at(&right).await);
        small.esker(&format!("region merge {left} {right}")).await;
        write_and_read(&client, &keys, "3").await;
        write_and_read(&layout.client(small.address()).await, &keys, "4").await;
        small.cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rule_holds_for_the_transactional_keys_between_its_bounds() {
    let small = Small::start().await;
    // Before there are keys, the cluster cannot tell which kind is meant.
    let long = "rule set long --from customers/eu/ --to customers/eu0 --voters 1";
    assert!(small.esker(long).await.contains("add --txn"));
    let keys = ["asia/1", "customers/eu/1", "customers/us/1", "eu/", "eu/2", "eu0", "us/1"];
    write_and_read(&Layout::Plain.client(small.address()).await, &keys, "1").await;
    assert_eq!(small.esker("rule set eu --from eu/ --to eu0 --voters 1").await, "");
    assert_eq!(small.esker(&format!("{long} --txn")).await, "");
    for end in [&b"eu0"[..], &encode(b"customers/eu0")] {
        small.until_boundary(end).await;
    }
    write_and_read(&Layout::Plain.client(small.address()).await, &keys, "2").await;
    let (eu, long) = (small.id_at(b"eu/").await, small.id_at(&encode(b"customers/eu/")).await);
    for key in keys {
        let id = small.id_at(&encode(key.as_bytes())).await;
        let wanted = (key.starts_with("eu/"), key.starts_with("customers/eu/"));
        assert_eq!((id == eu, id == long), wanted, "{key}");
    }
    small.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn raw_keys_split_by_size_whatever_their_prefix_and_transactions_beside_them_go_on() {
    let mut options = ClusterOptions::default();
    (options.settings.region_mib, options.settings.region_max_mib) = (1, 1);
    let small = Small::with(options).await;
    let (client, keys) =
        (Layout::Plain.client(small.address()).await, ["a", "projects", "projects/1"]);
    write_and_read(&client, &keys, "1").await;
    let block = |id: usize| format!("projects/chunks/{id:04}").into_bytes();
    for key in [block, order] {
        for id in 0..30 {
            let value: Vec<u8> = std::iter::repeat_with(rand::random).take(100_000).collect();
            small.operator.kv().put(key(id), value).await.expect("a put");
        }
        eventually("the raw keys are split", MAX_WAIT, async || {
            let ids = [small.id_at(&key(0)).await, small.id_at(&key(29)).await];
            (ids[0] != ids[1]).then_some(()).ok_or_else(|| format!("{ids:?}"))
        })
        .await;
    }
    write_and_read(&client, &keys, "2").await;
    small.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_raw_client_that_begins_at_an_encoded_key_misses_nothing() {
    let small = Small::start().await;
    let (first, end) = (encode(b"orders").to_vec(), b"p".to_vec());
    let keys: Vec<_> = [first.clone()].into_iter().chain((0..9).map(order)).collect();
    small.operator.kv().put(order(0), "old").await.expect("a put");
    small.split([order(3), order(6)]).await;
    let all: Vec<_> = keys.iter().map(|key| (key.clone(), b"new".to_vec())).collect();
    small.raw().await.batch_put(all.clone()).await.expect("a batch");
    assert_eq!(pairs(small.raw().await.batch_get(keys.clone()).await.expect("a batch")), all);
    for limit in [2, 6, 100] {
        let found = small.raw().await.scan(first.clone()..end.clone(), limit).await;
        assert_eq!(pairs(found.expect("a scan")), all[..all.len().min(limit as usize)]);
    }
    let found = small.raw().await.batch_scan([first.clone()..order(8)], 100).await;
    assert_eq!(pairs(found.expect("a scan")), all[..9]);

    // The published client has no reverse scan over several regions, and no checksum.
    let channel = small.connect().await;
    let route = PdClient::new(channel.clone()).get_region(small.lookup(first.clone())).await;
    let (route, mut store) = (route.unwrap().into_inner(), TikvClient::new(channel));
    let metapb::Region { id: region_id, region_epoch, end_key, .. } = route.region.unwrap();
    let context = Some(kvrpcpb::Context {
        region_id,
        region_epoch,
        peer: route.leader,
        ..Default::default()
    });
    let down = kvrpcpb::RawScanRequest {
        context: context.clone(),
        start_key: end_key,
        limit: 8,
        reverse: true,
        ..Default::default()
    };
    let found = store.raw_scan(down).await.unwrap().into_inner().kvs;
    assert!(found.iter().map(|pair| &pair.key).eq(keys.iter().rev().take(8)), "{found:?}");
    let ranges = vec![kvrpcpb::KeyRange::default()];
    let sum = kvrpcpb::RawChecksumRequest { context, ranges, ..Default::default() };
    assert_eq!(store.raw_checksum(sum).await.unwrap().into_inner().total_kvs, 10);

    small.raw().await.batch_delete([first.clone(), order(7)]).await.expect("a batch");
    small.raw().await.delete_range(first..order(5)).await.expect("a range");
    let left = small.operator.kv().scan("", "", 100).await.expect("a scan");
    assert!(left.iter().map(|(key, _)| key).eq(&[5, 6, 8].map(order)), "{left:?}");
    small.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn raw_keys_of_a_keyspace_are_scanned_and_deleted_across_a_boundary_that_is_not_encoded() {
    let small = Small::start().await;
    small.split([b"r\0\0\0m"]).await;
    let config = Config::default().with_default_keyspace();
    let client = RawClient::new_with_config(vec![small.address()], config).await.unwrap();
    let all: Vec<_> = ["a", "l", "m", "z"].map(|key| (Vec::from(key), Vec::from("v"))).into();
    client.batch_put(all.clone()).await.expect("a batch");
    let range = |from: &str, to: &str| from.to_owned()..to.to_owned();
    assert_eq!(pairs(client.scan(range("a", "~"), 9).await.expect("a scan")), all);
    assert_eq!(pairs(client.scan_reverse(range("b", "m"), 9).await.expect("a scan")), all[1..2]);
    client.delete_range(range("b", "n")).await.expect("a range");
    assert_eq!(client.scan_keys(range("a", "~"), 9).await.expect("a scan").len(), 2);
    small.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_lookup_by_encoded_keys_shows_boundaries_that_decode_and_leave_no_gap() {
    let small = Small::start().await;
    small.split(["m", "projects/1", "projects/2", "projects/3"]).await;
    let mut pd = PdClient::new(small.connect().await);
    let bounds = |region: Option<metapb::Region>| {
        let metapb::Region { start_key, end_key, .. } = region.expect("a region");
        [start_key, end_key].map(|bound| match decode(&bound) {
            _ if bound == KEYS_TOP[..] => "(top)".to_owned(),
            Some(key) => format!("{} (txn)", String::from_utf8_lossy(&key)),
            None => String::from_utf8_lossy(&bound).into_owned(),
        })
    };
    let all = [
        ["", "m (txn)"],
        ["m (txn)", "projects (txn)"],
        ["projects (txn)", "(top)"],
        ["(top)", ""],
    ];
    let scan = pdpb::ScanRegionsRequest {
        header: small.header(),
        start_key: encode(b""),
        ..Default::default()
    };
    let found = pd.scan_regions(scan).await.unwrap().into_inner().regions;
    assert_eq!(found.into_iter().map(|one| bounds(one.region)).collect::<Vec<_>>(), all);
    let range =
        |from: &[u8], to: &[u8]| pdpb::KeyRange { start_key: encode(from), end_key: encode(to) };
    let batch = pdpb::BatchScanRegionsRequest {
        header: small.header(),
        ranges: vec![range(b"m", b"n"), range(b"o", b"z")],
        limit: 2,
        contain_all_key_range: true,
        ..Default::default()
    };
    let found = pd.batch_scan_regions(batch).await.unwrap().into_inner().regions;
    assert_eq!(found.into_iter().map(|one| bounds(one.region)).collect::<Vec<_>>(), all[1..3]);
    let before = pd.get_prev_region(small.lookup(encode(b"projects"))).await.unwrap();
    assert_eq!(bounds(before.into_inner().region), all[1]);
    let region_id = small.id_at(b"m").await;
    let by_id =
        pdpb::GetRegionByIdRequest { header: small.header(), region_id, ..Default::default() };
    assert_eq!(bounds(pd.get_region_by_id(by_id).await.unwrap().into_inner().region), all[1]);

    let query = pdpb::QueryRegionRequest {
        header: small.header(),
        keys: vec![encode(b"n")],
        prev_keys: vec![encode(b"z")],
        ..Default::default()
    };
    let responses = pd.query_region(futures_util::stream::iter([query])).await.unwrap();
    let found = responses.into_inner().message().await.unwrap().expect("a response");
    assert_eq!([found.key_id_map[0], found.prev_key_id_map[0]], [region_id; 2]);
    assert_eq!(bounds(found.regions_by_id[&region_id].region.clone()), all[1]);

    // With its first raw key, a client shows that it decodes nothing.
    for key in [Bytes::from("n"), encode(b"n")] {
        let found = pd.get_region(small.lookup(key)).await.unwrap().into_inner();
        assert_eq!(bounds(found.region), ["m", "projects/1"]);
    }
    small.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_store_and_placement_split_at_more_keys_than_one_command_takes() {
    const KEYS: usize = 300;
    let small = Small::start().await;
    let keys = |prefix| (0..KEYS).map(move |number| Bytes::from(format!("{prefix}{number:04}")));
    let parts = small.operator.kv().split_region(keys("a")).await.expect("a split");
    assert_eq!(parts.len(), KEYS + 1);
    let (header, split_keys) = (small.header(), keys("b").collect());
    let request = pdpb::SplitRegionsRequest { header, split_keys, ..Default::default() };
    let mut pd = PdClient::new(small.connect().await);
    eventually("placement has split at every key", MAX_WAIT, async || {
        let response = pd.split_regions(request.clone()).await.unwrap().into_inner();
        (response.regions_id.len() == KEYS).then_some(()).ok_or_else(|| format!("{response:?}"))
    })
    .await;
    small.cluster.stop().await;
}
