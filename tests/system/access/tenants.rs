//! Clients that are confined to a prefix or a keyspace.

use bytes::Bytes;
use esker_client::TxnClient;
use esker_rpc::boundaries::region_error;
use esker_rpc::proto::etcdserverpb::kv_client::KvClient as EtcdClient;
use esker_rpc::proto::kvrpcpb::*;
use esker_rpc::proto::tikvpb::{BatchCommandsRequest, batch_commands_request};
use esker_rpc::proto::{etcdserverpb, meta_storagepb};
use esker_rpc::service::{Procedure, Reply, Request};
use tikv_client::{Config, RawClient, TransactionClient};

use super::{Secure, assert_denied};
use crate::common::certs::ADMIN;
use crate::common::process::MAX_WAIT;

const TENANT: (&str, &str) = ("tenant", "--role client --prefix m/");

/// A request for each field that can name a key. It has `other` there, and `own` in the other fields.
fn trespasses(context: &Context, own: &Bytes, other: &Bytes) -> Vec<Request> {
    macro_rules! requests {
        ($($type:ident { $($field:ident: $value:expr),* })*) => {
            vec![$({
                let mut request = $type { $($field: $value,)* ..Default::default() };
                request.set_context(context.clone());
                Request::from(request)
            }),*]
        };
    }
    let (own, other) = (|| own.clone(), || other.clone());
    let both = || vec![own(), other()];
    let puts = |keys: Vec<Bytes>| -> Vec<Mutation> {
        keys.into_iter().map(|key| Mutation { key, ..Default::default() }).collect()
    };
    let pairs = both().into_iter().map(|key| KvPair { key, ..Default::default() }).collect();
    let (low, high) = (|| own().min(other()), || own().max(other()));
    let range = |start_key, end_key| vec![KeyRange { start_key, end_key }];
    let reads = || ReadSet { keys: both(), ..Default::default() };
    let deleted = || vec![RangeMutation { start_key: low(), end_key: high(), op: Op::Del.into() }];
    requests! {
        ValidateRequest { reads: Some(reads()) }
        PrewriteRequest { primary_lock: own(), reads: Some(Box::new(reads())) }
        PrewriteRequest { primary_lock: own(), ranges: deleted() }
        PessimisticLockRequest { primary_lock: own(), ranges: deleted() }
        GetRequest { key: other() }
        BatchGetRequest { keys: both() }
        ScanRequest { start_key: low(), end_key: high(), limit: 9 }
        ScanRequest { start_key: high(), end_key: low(), limit: 9, reverse: true }
        ScanRequest { start_key: other(), limit: 9 }
        ScanRequest { limit: 9 }
        ScanLockRequest { start_key: low(), end_key: high() }
        ScanLockRequest { limit: 9 }
        ReadIndexRequest { ranges: range(low(), high()) }
        MvccGetByKeyRequest { key: other() }
        MvccGetByStartTsRequest { start_ts: 1 }
        GetLockWaitInfoRequest {}
        PrewriteRequest { mutations: puts(both()), primary_lock: own() }
        PrewriteRequest { mutations: puts(vec![own()]), primary_lock: other() }
        PrewriteRequest { mutations: puts(vec![own()]), primary_lock: own(), secondaries: both() }
        PessimisticLockRequest { mutations: puts(both()), primary_lock: own() }
        PessimisticLockRequest { mutations: puts(vec![own()]), primary_lock: other() }
        PessimisticRollbackRequest { keys: both() }
        CommitRequest { keys: both() }
        CommitRequest { keys: vec![own()], primary_key: other() }
        BatchRollbackRequest { keys: both() }
        CleanupRequest { key: other() }
        CheckTxnStatusRequest { primary_key: other() }
        CheckSecondaryLocksRequest { keys: both() }
        TxnHeartBeatRequest { primary_lock: other() }
        ResolveLockRequest { keys: both() }
        DeleteRangeRequest { start_key: low(), end_key: high() }
        DeleteRangeRequest { start_key: own() }
        UnsafeDestroyRangeRequest { start_key: low(), end_key: high() }
        GcRequest { safe_point: 1 }
        SplitRegionRequest { split_key: other() }
        SplitRegionRequest { split_keys: both(), is_raw_kv: true }
        RawGetRequest { key: other() }
        RawGetKeyTtlRequest { key: other() }
        RawBatchGetRequest { keys: both() }
        RawPutRequest { key: other() }
        RawBatchPutRequest { pairs: pairs }
        RawCasRequest { key: other() }
        RawDeleteRequest { key: other() }
        RawBatchDeleteRequest { keys: both() }
        RawDeleteRangeRequest { start_key: low(), end_key: high() }
        RawDeleteRangeRequest { start_key: own() }
        RawScanRequest { start_key: low(), end_key: high(), limit: 9 }
        RawScanRequest { end_key: own(), limit: 9, reverse: true }
        RawBatchScanRequest { ranges: range(own(), Bytes::new()), each_limit: 9 }
        RawBatchScanRequest { ranges: range(high(), low()), each_limit: 9, reverse: true }
        RawChecksumRequest { ranges: range(low(), high()) }
    }
}

/// Sends requests alone, and in a batch if they can be.
async fn assert_all_denied(secure: &Secure, name: &str, requests: Vec<Request>) {
    let mut store = secure.store(name).await;
    let mut batch = BatchCommandsRequest::default();
    for request in requests {
        let outcome = request.clone().send_alone(&mut store).await;
        assert_denied(outcome.map(|reply| (request.clone(), reply)));
        if let Ok(command) = request.into_batched() {
            batch.request_ids.push(batch.requests.len() as u64);
            batch.requests.push(batch_commands_request::Request { cmd: Some(command) });
        }
    }
    let mut left = batch.requests.len();
    let mut responses = store.batch_commands(tokio_stream::iter([batch])).await.expect("a stream");
    while let Some(message) = responses.get_mut().message().await.expect("the stream goes on") {
        for response in message.responses {
            let mut reply = response.cmd.and_then(Reply::of_batched).expect("a reply");
            let error = region_error(&mut reply).expect("an error");
            assert!(error.message.contains("permission denied"), "{error:?}");
            assert!(error.raft_entry_too_large.is_some(), "clients would retry {error:?}");
            left -= 1;
        }
    }
    assert_eq!(left, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_field_of_any_request_reaches_beyond_a_prefix() {
    let secure = Secure::start(&[TENANT]).await;
    let context = secure.context(b"m/").await.expect("a context");
    for other in ["l", "m", "m0x", "z"] {
        let requests = trespasses(&context, &"m/k".into(), &other.into());
        assert_all_denied(&secure, "tenant", requests).await;
    }
    let mut get = RawGetRequest { key: "m/k".into(), ..Default::default() };
    get.set_context(Context { api_version: ApiVersion::V2.into(), ..context });
    assert_all_denied(&secure, "tenant", vec![get.into()]).await;
    secure.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_serves_the_published_client_and_nothing_beyond() {
    let secure = Secure::start(&[("shop", "--role client --keyspace shop")]).await;
    let (endpoints, [ca, certificate, key]) = (vec![secure.address()], secure.certs.files("shop"));
    let config = Config::default().with_security(ca, certificate, key).with_timeout(MAX_WAIT);
    let raw = |name: &str| {
        RawClient::new_with_config(endpoints.clone(), config.clone().with_keyspace(name))
    };
    let mut store = secure.store("shop").await;
    let early = store.raw_get(RawGetRequest::default()).await.expect_err("it has no keys yet");
    assert!(early.message().contains("does not exist"), "{early}");
    secure.create_keyspace("shop").await;
    secure.create_keyspace("bank").await;

    let shop = raw("shop").await.expect("its own keyspace");
    shop.put("k".to_owned(), "v").await.expect("a write");
    assert_eq!(shop.scan(String::new().., 10).await.expect("a scan").len(), 1);
    shop.delete_range(String::new()..).await.expect("a deletion");
    let txns =
        TransactionClient::new_with_config(endpoints.clone(), config.clone().with_keyspace("shop"));
    let txns = txns.await.expect("its own keyspace");
    for value in ["1", "2"] {
        let mut txn = txns.begin_pessimistic().await.expect("a timestamp");
        txn.put("t".to_owned(), value).await.expect("a lock");
        assert_eq!(txn.scan(String::new().., 10).await.expect("a scan").count(), 1);
        txn.commit().await.expect("a commit");
    }
    assert_denied(raw("bank").await.map(drop));
    assert_denied(secure.placement("shop").await.calls().update_gc_safe_point(1).await);

    let keys: [(&'static [u8], &'static [u8]); 3] = [
        (b"r\0\0\x01k", b"r\0\0\x02k"),
        (b"x\0\0\x01k", b"x\0\0\x02k"),
        (b"x\0\0\x01k", b"x\0\0\0k"),
    ];
    for (own, other) in keys {
        let context = secure.context(own).await.expect("a context");
        let context = Context { api_version: ApiVersion::V2.into(), ..context };
        assert_all_denied(&secure, "shop", trespasses(&context, &own.into(), &other.into())).await;
    }
    // Version 1 sees stored keys.
    assert_denied(secure.kv("shop").await.get(&b"r\0\0\x01k"[..]).await);
    secure.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_scan_ends_with_the_prefix_across_any_regions() {
    let secure = Secure::start(&[TENANT]).await;
    let (admin, tenant) = (secure.kv(ADMIN).await, secure.kv("tenant").await);
    let (admin_txns, tenant_txns) = (TxnClient::new(admin.clone()), TxnClient::new(tenant.clone()));
    for key in ["a", "m", "m/1", "m/5", "m0", "z"] {
        let (raw, txns) =
            if key.starts_with("m/") { (&tenant, &tenant_txns) } else { (&admin, &admin_txns) };
        raw.put(format!("{key}r"), "v").await.expect("a write");
        txns.put(format!("{key}t"), "v").await.expect("a transaction");
    }
    let keys =
        |pairs: Vec<(Bytes, Bytes)>| pairs.into_iter().map(|(key, _)| key).collect::<Vec<_>>();
    for splits in [&[][..], &["c", "m/3", "p"], &["m/", "m0"]] {
        if !splits.is_empty() {
            secure
                .admin
                .split(splits.iter().map(|key| Bytes::from(*key)).collect(), 1, MAX_WAIT)
                .await;
        }
        assert_eq!(keys(tenant.scan("m/", "", 10).await.expect("a scan")), ["m/1r", "m/5r"]);
        assert_eq!(
            keys(tenant.scan_reverse("m0", "", 10).await.expect("a scan")),
            ["m/5r", "m/1r"]
        );
        let snapshot = tenant_txns.snapshot(tenant_txns.timestamp().await.expect("a timestamp"));
        assert_eq!(keys(snapshot.scan("m/", "", 10).await.expect("a scan")), ["m/1t", "m/5t"]);
        // The validation of an open scan covers the tenant's keys, and tells nothing about others.
        for (changed, commits) in [("zt", true), ("m/5t", false)] {
            let mut txn = tenant_txns.begin_optimistic().await.expect("a transaction");
            assert_eq!(txn.range("m/"..).to_vec().await.expect("a scan").len(), 2);
            txn.put("m/1t", "v").await.expect("a put");
            admin_txns.put(changed, "v").await.expect("a transaction");
            let outcome = txn.commit().await.map(drop).map_err(|error| error.kind());
            assert_eq!(outcome, if commits { Ok(()) } else { Err(esker::ErrorKind::Conflict) });
        }
        assert_denied(tenant.scan("", "", 10).await);
        assert_denied(tenant.scan("m/", "zz", 10).await);
        assert_denied(snapshot.scan("a", "b", 10).await);
    }
    secure.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_for_a_whole_region_release_only_the_tenants_locks() {
    let secure = Secure::start(&[TENANT]).await;
    let (start_version, context) = (secure.now().await, secure.context(b"m/").await);
    secure.prewrite(start_version, &["a"], 60_000).await;
    secure.prewrite(start_version, &["m/1", "m/2"], 60_000).await;
    for key in ["m/3", "z"] {
        let lock = PessimisticLockRequest {
            context: context.clone(),
            mutations: vec![Mutation {
                op: Op::PessimisticLock.into(),
                key: key.into(),
                ..Default::default()
            }],
            primary_lock: key.into(),
            start_version: start_version + 1,
            for_update_ts: start_version + 1,
            lock_ttl: 60_000,
            ..Default::default()
        };
        secure.store(ADMIN).await.kv_pessimistic_lock(lock).await.expect("a lock");
    }
    assert_eq!(secure.locked_keys().await, ["a", "m/1", "m/2", "m/3", "z"]);
    let mut store = secure.store("tenant").await;
    let resolve =
        ResolveLockRequest { context: context.clone(), start_version, ..Default::default() };
    assert_eq!(store.kv_resolve_lock(resolve).await.expect("a response").into_inner().error, None);
    assert_eq!(secure.locked_keys().await, ["a", "m/3", "z"]);
    let (start_version, for_update_ts) = (start_version + 1, u64::MAX);
    let rollback =
        PessimisticRollbackRequest { context, start_version, for_update_ts, keys: Vec::new() };
    store.kv_pessimistic_rollback(rollback).await.expect("a response");
    assert_eq!(secure.locked_keys().await, ["a", "z"]);
    secure.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_reads_the_safe_point_of_go_clients_and_cannot_move_it() {
    const SAFE_POINT: &str = "/tidb/store/gcworker/saved_safe_point";
    let secure = Secure::start(&[TENANT, ("client", "--role client")]).await;
    let put = |key: &'static str| etcdserverpb::PutRequest {
        key: key.into(),
        value: "1".into(),
        lease: 0,
    };
    let mut admin = EtcdClient::new(secure.channel(ADMIN).await);
    for key in [SAFE_POINT, "/tidb/store/gcworker/other"] {
        admin.put(put(key)).await.expect("a write");
    }
    for name in ["tenant", "client"] {
        let refused = EtcdClient::new(secure.channel(name).await).put(put(SAFE_POINT)).await;
        assert_eq!(refused.expect_err(name).code(), tonic::Code::PermissionDenied);
    }
    let channel = secure.channel("tenant").await;
    let range = etcdserverpb::RangeRequest { key: SAFE_POINT.into(), ..Default::default() };
    let found = EtcdClient::new(channel.clone()).range(range).await.expect("a read");
    assert_eq!(found.into_inner().kvs.len(), 1);
    let all =
        meta_storagepb::GetRequest { key: "/".into(), range_end: "0".into(), ..Default::default() };
    let mut storage = meta_storagepb::meta_storage_client::MetaStorageClient::new(channel);
    let found = storage.get(all).await.expect("a read").into_inner();
    assert_eq!((found.count, &found.kvs[0].key[..]), (1, SAFE_POINT.as_bytes()));
    secure.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prefix_reaches_no_keyspace_and_no_client_acts_as_the_cluster() {
    let clients = [
        ("x", "--role client --prefix x"),
        ("shop", "--role client --keyspace shop"),
        ("client", "--role client"),
    ];
    let secure = Secure::start(&clients).await;
    secure.create_keyspace("shop").await;
    let key = Bytes::from_static(b"x\0\0\x01pin");
    let shop = TxnClient::new(secure.kv("shop").await);
    shop.put(key.clone(), "secret").await.expect("its certificate names the keyspace");
    let prefixed = TxnClient::new(secure.kv("x").await);
    prefixed.put("xylophone", "1").await.expect("its own key");
    let snapshot = prefixed.snapshot(prefixed.timestamp().await.expect("a timestamp"));
    assert_eq!(snapshot.scan("x", "y", 9).await.expect("a scan").len(), 1);
    let refusal = snapshot.get(key.clone()).await.expect_err("it is the keyspace's").to_string();
    assert!(refusal.contains("belongs to the keyspace `shop`"), "{refusal}");

    let (context, version) = (secure.context(&key).await.expect("a context"), secure.now().await);
    let get = |context| {
        let (context, key) = (Some(context), key.clone());
        Request::from(GetRequest { context, key, version, ..Default::default() })
    };
    let v2 = Context { api_version: ApiVersion::V2.into(), ..context.clone() };
    assert_all_denied(&secure, "x", vec![get(v2)]).await;
    let acting =
        |requester: Requester| get(Context { requester: requester.into(), ..context.clone() });
    for name in ["x", "shop", "client"] {
        let requests = [Requester::Etcd, Requester::Maintenance, Requester::Restore].map(acting);
        assert_all_denied(&secure, name, requests.to_vec()).await;
    }
    assert_all_denied(&secure, ADMIN, vec![acting(Requester::Etcd)]).await;
    secure.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_enters_its_own_keyspace_and_no_other() -> Result<(), esker::ClientError> {
    let secure = Secure::start(&[("shop", "--role client --keyspace shop")]).await;
    for name in ["shop", "bank"] {
        secure.kv(ADMIN).await.create_keyspace(name).await?;
    }
    let outside = TxnClient::new(secure.kv("shop").await);
    assert_denied(outside.create_keyspace("more").await);
    assert_denied(outside.keyspace("bank").await.map(drop));
    let shop = outside.keyspace("shop").await?;
    let mut watches = [shop.watch(..).await?, shop.kv().watch(..).await?];
    shop.split_region(["m"]).await?;
    shop.kv().split_region(["m"]).await?;
    let now = shop.snapshot(shop.put("k", "v").await?);
    shop.kv().put("k", "v").await?;
    for scan in [now.range(..), now.range(..).rev(), shop.kv().range(..), shop.kv().range(..).rev()]
    {
        assert_eq!(scan.to_vec().await?, [("k".into(), "v".into())]);
    }
    assert_eq!(now.count(..).await?, 1);
    for watch in &mut watches {
        while !matches!(watch.next().await?, esker::watch::Event::Change(it) if it.key == "k") {}
    }
    shop.kv().delete_range(..).await?;
    drop(watches);
    secure.cluster.stop().await;
    Ok(())
}
