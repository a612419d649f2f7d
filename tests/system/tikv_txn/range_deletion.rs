//! `tikv-client`, which knows only locks on keys, beside Esker's range deletions.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use esker_rpc::proto::kvrpcpb::{
    CommitRequest, Context, Mutation, Op, PrewriteRequest, RangeMutation,
};
use esker_rpc::proto::tikvpb::tikv_client::TikvClient;
use tikv_client::transaction::ResolveLocksOptions;
use tikv_client::{Backoff, RetryOptions, TimestampExt, TransactionClient};

use super::{Layout, Mode, NO_LIMIT, Setting, key, keys, locks, now, pairs, read};

const KEYS: usize = 100;
const KEYS_OF_A_REGION: usize = 10;

/// Prewrites the deletion of a range within one region, with the key before it as the primary, and
/// leaves the range locked. With `commits`, the primary is committed.
async fn abandon_deletion(setting: &Setting, numbers: Range<usize>, commits: bool) {
    let (tikv, primary) = (setting.client(Layout::Plain).await, key(numbers.start - 1));
    let route =
        setting.operator.placement().calls().region_by_key(Layout::Plain.bound(&primary)).await;
    let route = route.expect("placement responds").expect("a region");
    let address = setting.operator.address(route.leader.expect("a leader").store.0).await;
    let store = TikvClient::connect(format!("http://{}", address.expect("an address"))).await;
    let mut store = store.expect("the store accepts connections");
    let (region_id, region_epoch) = (route.region.id.0, Some(route.region.epoch.into()));
    let context = Some(Context { region_id, region_epoch, ..Context::default() });
    let (start_version, Range { start, end }) = (now(&tikv).await.version(), keys(numbers));
    let prewrite = PrewriteRequest {
        context: context.clone(),
        mutations: vec![Mutation {
            op: Op::Lock.into(),
            key: primary.clone().into(),
            ..Default::default()
        }],
        ranges: vec![RangeMutation {
            start_key: start.into(),
            end_key: end.into(),
            op: Op::Del.into(),
        }],
        primary_lock: primary.clone().into(),
        start_version,
        lock_ttl: if commits { 3_000 } else { 1 },
        ..Default::default()
    };
    assert_eq!(
        store.kv_prewrite(prewrite).await.expect("a response").into_inner(),
        Default::default()
    );
    if commits {
        let (keys, commit_version) = (vec![primary.into()], now(&tikv).await.version());
        let commit =
            CommitRequest { context, start_version, keys, commit_version, ..Default::default() };
        let response = store.kv_commit(commit).await.expect("a response").into_inner();
        assert_eq!(response.commit_version, commit_version, "{response:?}");
    }
}

/// The number of keys that have a value.
async fn count(client: &TransactionClient, numbers: Range<usize>) -> usize {
    let lock_backoff = Backoff::no_jitter_backoff(10, 100, 100);
    let retry = RetryOptions { lock_backoff, ..RetryOptions::default_optimistic() };
    let mut reader =
        client.snapshot(now(client).await, Mode::OPTIMISTIC.options().retry_options(retry));
    pairs(reader.scan(keys(numbers), NO_LIMIT).await.expect("a scan")).len()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_request_of_tikv_client_resolves_an_abandoned_range_deletion() {
    let setting = Setting::start(KEYS, KEYS_OF_A_REGION).await;
    let tikv = setting.client(Layout::Plain).await;
    Mode::OPTIMISTIC.write(&tikv, &Vec::from_iter(0..KEYS), "old").await;
    super::until_unlocked(&tikv).await;
    for (first, commits, left) in [(0, true, 0), (50, false, 5)] {
        for region in 0..5 {
            let start = first + region * KEYS_OF_A_REGION + 2;
            abandon_deletion(&setting, start..start + 5, commits).await;
        }
        assert_eq!(read(&tikv, &[first + 4]).await, [if commits { "-" } else { "old" }]);
        assert_eq!(count(&tikv, first + 12..first + 17).await, left);
        for (mode, number) in [(Mode::OPTIMISTIC, first + 24), (Mode::PESSIMISTIC, first + 34)] {
            mode.write(&tikv, &[number], "new").await;
            assert_eq!(count(&tikv, number - 2..number + 3).await, left.max(1));
        }
        let options = ResolveLocksOptions::default();
        tikv.cleanup_locks(keys(0..KEYS), &now(&tikv).await, options).await.expect("a cleanup");
        assert_eq!(locks(&tikv).await, []);
        assert_eq!(count(&tikv, first + 42..first + 47).await, left);
    }
    setting.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tikv_client_sees_all_rows_or_none_while_ranges_are_deleted() {
    let setting = Setting::start(KEYS, KEYS_OF_A_REGION).await;
    let tikv = setting.client(Layout::Plain).await;
    let db = setting.cluster.txn_client().await.expect("a client");
    let (rows, is_over) = (Vec::from_iter((5..45).step_by(4)), AtomicBool::new(false));
    let writing = async {
        for mode in [Mode::OPTIMISTIC, Mode::PESSIMISTIC, Mode::ASYNC].repeat(3) {
            mode.write(&tikv, &rows, "tikv").await;
            assert_eq!(count(&tikv, 0..KEYS).await, rows.len());
            let deleted = db.run(async |txn| txn.delete_range(keys(3..47)).await).await;
            deleted.expect("a deletion");
            assert_eq!(count(&tikv, 0..KEYS).await, 0);
        }
        is_over.store(true, Ordering::Relaxed);
    };
    let reading = async {
        while !is_over.load(Ordering::Relaxed) {
            let found = count(&tikv, 0..KEYS).await;
            assert!(found == 0 || found == rows.len(), "{found} rows");
        }
    };
    tokio::join!(writing, reading);

    Mode::OPTIMISTIC.write(&tikv, &rows, "tikv").await;
    db.run(async |txn| txn.delete_range(keys(3..47)).await).await.expect("a deletion");
    setting.stir(8, 4).await;
    assert_eq!(count(&tikv, 0..KEYS).await, 0);
    db.flush().await;
    setting.stop().await;
}
