//! What stores serve under an ownership table. `tests/system/ownership.rs` has placement's part.

use esker_model::memcomparable;
use esker_rpc::feed::Keys;
use esker_rpc::proto::bulkpb::{Entry, ExportRequest, IngestRequest, RawExportRequest};
use esker_rpc::proto::ownershippb::keyspace::State;
use esker_rpc::proto::ownershippb::{
    Fence, Keyspace, Range, SetOwnershipRequest, SetOwnershipResponse, Table,
};
use esker_rpc::service::{Caller, Procedure, StoreService};
use tonic::Code;

use crate::harness::*;

const SHOP: &str = "x\0\0\x01k";
const BANK: &str = "x\0\0\x03k";
const RAW_SHOP: &str = "r\0\0\x01k";
const ETCD_ROW: Bytes = Bytes::from_static(b"x\xff\xff\xfdk");

fn keyspace(id: u32, name: &str, state: State) -> Keyspace {
    Keyspace { id, name: name.into(), state: state.into(), shares_raw_range: false }
}

/// A table with the keyspaces `shop` and `bank`, and an unused id between them.
fn table(c: &Stores) -> Table {
    let keyspaces = vec![keyspace(1, "shop", State::Enabled), keyspace(3, "bank", State::Enabled)];
    Table { version: c.ts(), is_enforced: true, keyspaces, fences: Vec::new() }
}

/// A table with a fence around the raw and transactional keys from `m` to `p`.
fn fenced(c: &Stores, began_ts: u64, ended_ts: u64) -> Table {
    let range = esker_model::KeyRange::new(bytes("m"), Some(bytes("p"))).unwrap();
    let ranges = [Keys::Raw, Keys::Transactional].map(|keys| Range::new(keys, &range)).to_vec();
    Table {
        fences: vec![Fence { restore: "first".into(), ranges, began_ts, ended_ts }],
        ..table(c)
    }
}

fn offer(c: &Stores, store: u64, table: Table, relay_to: &[u64]) -> SetOwnershipResponse {
    let request =
        SetOwnershipRequest { context: None, table: Some(table), relay_to: relay_to.to_vec() };
    let served = c.run(async { c.storage(store).handle(request.into(), Caller::default()).await });
    SetOwnershipRequest::response(served.unwrap().reply).unwrap()
}

#[track_caller]
fn enforce(c: &Stores, table: Table) {
    assert_eq!(offer(c, 1, table, &[]).enforcing, [1]);
}

/// Asserts that a request is refused with these words, and writes nothing.
#[track_caller]
fn assert_refused<P: Procedure>(c: &Stores, s: &Endpoint, mut request: P, words: &str) {
    request.set_context(s.context.clone());
    let (storage, before) = (c.storage(s.store), s.last());
    let served = c.run(async { storage.handle(request.into(), Caller::default()).await });
    let status = served.expect_err("it is refused");
    assert_eq!((status.code(), s.last()), (Code::PermissionDenied, before));
    assert!(status.message().contains(words), "{status}");
}

fn v2(s: &Endpoint) -> Endpoint {
    s.with(|context| context.set_api_version(ApiVersion::V2))
}

fn acting_as(s: &Endpoint, requester: Requester) -> Endpoint {
    s.with(|context| context.set_requester(requester))
}

fn keys_of(pairs: &[KvPair]) -> Vec<String> {
    pairs.iter().map(|pair| text(&pair.key)).collect()
}

fn raw_keys(s: &Endpoint, reverse: bool) -> Vec<String> {
    keys_of(&s.ok(RawScanRequest { limit: 99, reverse, ..Default::default() }).kvs)
}

/// One store with plain keys before, between and behind those of two keyspaces and of etcd's API.
fn shared_store() -> (Stores, Endpoint) {
    let (c, s) = Stores::one();
    let row = Mutation { key: ETCD_ROW, ..put("", "1") };
    c.commit(&[put("a", "1"), put(SHOP, "1"), put("x\0\0\x02k", "1"), put(BANK, "1"), row]);
    c.put("z", "1");
    for key in ["b", "r\0\0\x02k", "s"] {
        s.ok(raw_put(key, 0));
    }
    // The first key of a keyspace is its prefix.
    for key in ["r\0\0\x01", RAW_SHOP, "r\0\0\x03k"] {
        v2(&s).ok(raw_put(key, 0));
    }
    enforce(&c, table(&c));
    (c, s)
}

#[test]
fn no_request_of_a_plain_client_names_the_key_of_another_owner() {
    let (c, s) = shared_store();
    let (t, now, shop) = (c.pessimistic("a"), c.ts(), "belongs to the keyspace `shop`");
    let foreign = t.with_primary(SHOP);
    let stored = memcomparable::encode(RAW_SHOP.as_bytes());
    let entries = vec![Entry { key: bytes(SHOP), ..Default::default() }];
    macro_rules! all_refused {
        ($($request:expr,)*) => { $(assert_refused(&c, &s, $request, shop);)* };
    }
    all_refused! {
        get(SHOP, now),
        batch_get(&["a", SHOP], now),
        MvccGetByKeyRequest { key: bytes(SHOP), context: None },
        t.prewrite(&[put("a", "2"), put(SHOP, "2")]),
        t.prewrite_async(&[put("a", "2")], &[SHOP]),
        foreign.prewrite(&[put("a", "2")]),
        t.lock(&[SHOP]),
        foreign.lock(&["a"]),
        t.unlock(&[SHOP]),
        t.commit(&[SHOP], now),
        t.rollback(&[SHOP]),
        t.cleanup(SHOP, now),
        t.secondaries(&[SHOP]),
        foreign.status(now),
        foreign.heart_beat(1),
        ResolveLockRequest { keys: keys(&[SHOP]), ..t.resolve(0) },
        IngestRequest { entries: entries.clone(), start_ts: now, ..Default::default() },
        RawGetRequest { key: stored.clone(), ..Default::default() },
        RawPutRequest { key: stored.clone(), ..raw_put("", 0) },
        RawCasRequest { key: stored.clone(), ..Default::default() },
        RawDeleteRequest { key: stored.clone(), ..Default::default() },
        raw_put(RAW_SHOP, 0),
    }
    let ingest = IngestRequest { entries, start_ts: now, ..Default::default() };
    assert_refused(&c, &acting_as(&s, Requester::Maintenance), ingest, shop);
    // The exports of release 0.2.0 would back up too little.
    let export = ExportRequest { until_ts: now, ..Default::default() };
    assert_refused(&c, &s, export, "use Esker 0.3.0");
    assert_refused(&c, &s, RawExportRequest::default(), "use Esker 0.3.0");
    let row = GetRequest { key: ETCD_ROW, ..get("", now) };
    assert_refused(&c, &s, row.clone(), "belongs to etcd's API");
    assert_refused(&c, &v2(&s), row.clone(), "etcd's rows");
    assert_eq!(acting_as(&s, Requester::Etcd).ok(row).value, "1");
}

#[test]
fn the_ranges_of_a_plain_client_pass_over_the_keys_of_other_owners() {
    let (c, s) = shared_store();
    let t = c.begin(SHOP);
    v2(&s).ok(t.prewrite(&[put(SHOP, "2")]));
    let (now, plain) = (c.ts(), ["a", "x\0\0\x02k", "z"]);
    assert_eq!(keys_of(&s.ok(scan(now)).pairs), plain);
    let two_highest = ScanRequest { reverse: true, limit: 2, ..scan(now) };
    assert_eq!(keys_of(&s.ok(two_highest).pairs), [plain[2], plain[1]]);
    assert_eq!(raw_keys(&s, false), ["b", "r\0\0\x02k", "s"]);
    assert_eq!(raw_keys(&s, true), ["s", "r\0\0\x02k", "b"]);
    let locks = ScanLockRequest { max_version: now, ..Default::default() };
    assert_eq!(s.ok(locks.clone()).locks, []);
    assert_eq!(s.ok(MvccGetByStartTsRequest { start_ts: t.start, context: None }).key, "");

    s.idle(t.resolve(0));
    s.ok(DeleteRangeRequest::default());
    s.ok(RawDeleteRangeRequest::default());
    let everything = (bytes("a"), bytes("zz"));
    s.ok(UnsafeDestroyRangeRequest {
        start_key: everything.0,
        end_key: everything.1,
        context: None,
    });
    assert_eq!((s.ok(scan(c.ts())).pairs.len(), raw_keys(&s, false).len()), (0, 0));
    let collector = acting_as(&s, Requester::Maintenance);
    assert_eq!(collector.ok(locks).locks.len(), 1);
    collector.ok(t.resolve(0));
    assert_eq!(collector.ok(scan(c.ts())).pairs.len(), 3);
    assert_eq!(raw_keys(&collector, false).len(), 3);
}

#[test]
fn a_keyspace_reaches_no_other_and_is_served_only_while_it_is_enabled() {
    let (c, s) = shared_store();
    let (shop, now) = (v2(&s), c.ts());
    assert_eq!(shop.value(SHOP, now), "1");
    assert_refused(&c, &shop, batch_get(&[SHOP, BANK], now), "the keyspace `bank`");
    let named = shop.with(|context| context.keyspace_id = Some(1));
    assert_refused(&c, &named, get(BANK, now), "the keyspace `bank`");
    assert_refused(&c, &named, c.begin(SHOP).prewrite(&[put("a", "2")]), "outside the request's");
    assert_refused(&c, &shop, get("x\0\0\x02k", now), "no keyspace has the id 2");
    let beyond = ScanRequest { start_key: bytes("x\0\0\x01"), ..scan(now) };
    assert!(!keys_of(&shop.ok(beyond.clone()).pairs).contains(&BANK.to_owned()));

    let mut disabled = table(&c);
    disabled.keyspaces[0].set_state(State::Disabled);
    let older = Table { version: disabled.version - 1, ..table(&c) };
    enforce(&c, disabled);
    enforce(&c, older);
    assert_refused(&c, &shop, beyond, "`shop` is not enabled");
    assert_refused(&c, &shop, raw_put(RAW_SHOP, 0), "`shop` is not enabled");
    assert_refused(&c, &s, get(SHOP, now), "belongs to the keyspace `shop`");
    let (start_key, end_key) = (bytes("x\0\0\x01"), bytes("y"));
    shop.ok(UnsafeDestroyRangeRequest { start_key, end_key, context: None });
    let backup = acting_as(&s, Requester::Maintenance);
    assert_eq!([backup.value(SHOP, c.ts()), backup.value(BANK, c.ts())], [NONE, "1"]);
}

#[test]
fn a_plain_raw_key_neither_blocks_nor_reveals_a_transactional_key_of_another_owner() {
    let (c, s) = shared_store();
    s.ok(raw_put(SHOP, 0));
    s.ok(RawPutRequest { key: ETCD_ROW, ..raw_put("", 0) });
    v2(&s).ok(c.begin(SHOP).one_phase(&[put(SHOP, "2")]));
    let txn = Txn { primary: ETCD_ROW, ..c.begin("") };
    let row = Mutation { key: ETCD_ROW, ..put("", "2") };
    acting_as(&s, Requester::Etcd).ok(txn.one_phase(&[row]));
    let among_versions = [&memcomparable::encode(BANK.as_bytes())[..], b"1"].concat().into();
    assert_refused(&c, &s, RawPutRequest { key: among_versions, ..raw_put("", 0) }, "`bank`");
}

#[test]
fn plain_raw_keys_from_before_the_upgrade_stay_in_the_range_of_a_keyspace() {
    let (c, s) = Stores::one();
    s.ok(raw_put("r\0\0\x01plain", 0));
    v2(&s).ok(raw_put(RAW_SHOP, 0));
    let mut inherited = table(&c);
    inherited.keyspaces[0].shares_raw_range = true;
    enforce(&c, inherited);
    s.ok(raw_put("r\0\0\x01a", 0));
    assert_eq!(raw_keys(&s, false), ["r\0\0\x01a", "r\0\0\x01plain"]);
    assert_eq!(raw_keys(&s, true), ["r\0\0\x01plain", "r\0\0\x01a"]);
    let key = memcomparable::encode(RAW_SHOP.as_bytes());
    assert_refused(&c, &s, RawGetRequest { key, ..Default::default() }, "`shop`");

    // A range deletion would leave the plain keys, or take them from their owner.
    let (start_key, end_key) = (bytes("r\0\0\x01"), bytes("r\0\0\x02"));
    let deletion = RawDeleteRangeRequest { start_key, end_key, ..Default::default() };
    let refusal = |endpoint: &Endpoint, mut request: RawDeleteRangeRequest| {
        request.set_context(endpoint.context.clone());
        let (storage, request) = (c.storage(s.store), request.into());
        format!("{:?}", c.run(async { storage.handle(request, Caller::default()).await }))
    };
    for said in [refusal(&s, RawDeleteRangeRequest::default()), refusal(&v2(&s), deletion.clone())]
    {
        assert!(said.contains("lies among the keys of a keyspace"), "{said}");
    }
    let plain = raw_keys(&s, false);
    assert_eq!(plain, ["r\0\0\x01a", "r\0\0\x01plain"]);
    for key in plain {
        s.ok(RawDeleteRequest { key: bytes(&key), ..Default::default() });
    }
    let get = RawGetRequest { key: bytes(RAW_SHOP), ..Default::default() };
    s.ok(RawDeleteRangeRequest::default());
    assert_eq!(v2(&s).ok(get.clone()).value, "raw");
    v2(&s).ok(deletion);
    assert!(v2(&s).ok(get).not_found);
}

#[test]
fn fenced_keys_are_the_restores_and_no_snapshot_shows_a_part_of_them() {
    let (c, s) = Stores::one();
    let (restore, before, began) = (acting_as(&s, Requester::Restore), c.ts(), c.ts());
    let ingest = |key| IngestRequest {
        entries: vec![Entry { key: bytes(key), value: bytes("1"), ..Default::default() }],
        start_ts: c.ts(),
        ..Default::default()
    };
    enforce(&c, fenced(&c, began, 0));
    restore.ok(ingest("n"));
    assert_refused(&c, &restore, ingest("a"), "lost its fence");
    let (during, unfinished) = (c.ts(), "the restore first is unfinished");
    let export = ExportRequest { until_ts: during, ..Default::default() };
    assert_refused(&c, &acting_as(&s, Requester::Maintenance), export, unfinished);
    assert_refused(&c, &s, get("o", during), unfinished);
    assert_refused(&c, &s, scan(during), unfinished);
    assert_refused(&c, &s, c.begin("o").one_phase(&[put("o", "2")]), unfinished);
    assert_refused(&c, &s, raw_put("o", 0), unfinished);
    assert_refused(&c, &s, RawDeleteRangeRequest::default(), unfinished);
    c.put("a", "1");
    assert_eq!(shown(&s.ok(ScanRequest { end_key: bytes("m"), ..scan(c.ts()) }).pairs), "a=1");

    enforce(&c, fenced(&c, began, c.ts()));
    assert_refused(&c, &restore, ingest("n"), "lost its fence");
    assert_refused(&c, &s, get("n", during), "was writing these keys");
    assert_eq!([s.value("n", before), s.value("n", c.ts())], [NONE, "1"]);
    s.ok(raw_put("o", 0));
}

#[test]
fn a_table_is_enforced_only_when_the_writes_that_it_would_refuse_have_ended() {
    let (c, s) = Stores::three();
    enforce(&c, table(&c));
    c.env.hold(1);
    let (write, fence) = (s.propose(raw_put("o", 0)), fenced(&c, c.ts(), 0));
    assert_eq!(offer(&c, 1, fence.clone(), &[]).draining, [1]);
    c.env.heal();
    write.ok();
    enforce(&c, fence);
}

#[test]
fn a_store_that_placement_cannot_reach_gets_the_table_from_another() {
    let (c, _) = Stores::three();
    c.put("o", "1");
    c.env.partition(3);
    assert_eq!(offer(&c, 1, fenced(&c, c.ts(), 0), &[2, 3]).enforcing, [1, 2]);
    c.env.heal();
    c.start_background_tasks();
    let (storage, now) = (c.storage(3), c.ts());
    c.until("the third store has the fence", || {
        c.run(async { storage.handle(get("o", now).into(), Caller::default()).await }).is_err()
    });
}

#[test]
fn a_read_takes_no_outcome_from_a_transaction_that_only_shares_its_start() {
    let (c, s) = Stores::one();
    let own = c.begin("a/1");
    s.ok(own.prewrite(&[put("a/1", "1")]));
    s.ok(own.with_primary("b/1").prewrite(&[put("b/1", "forged")]));
    let (start, now) = (vec![own.start], c.ts());
    let knowing = |resolved: &[u64], committed: &[u64]| {
        let reader = s.with(|context| {
            (context.resolved_locks, context.committed_locks) = (resolved.into(), committed.into());
            context.lock_primaries = keys(&["b/1"]);
        });
        shown(&reader.ok(scan(now)).pairs)
    };
    assert_eq!(knowing(&start, &[]), "a/1:locked");
    assert_eq!(knowing(&[], &start), "a/1:locked b/1=forged");
}

#[test]
fn a_transaction_that_deletes_all_keys_skips_those_of_other_owners() {
    let (c, s) = Stores::one();
    c.commit(&[put("a", "1"), put("z", "1")]);
    enforce(&c, table(&c));
    v2(&s).ok(c.begin(SHOP).one_phase(&[put(SHOP, "1")]));
    let (t, ranges) =
        (c.begin("0"), vec![RangeMutation { op: Op::Del.into(), ..Default::default() }]);
    s.ok(PrewriteRequest { ranges, ..t.prewrite(&[op(Op::Lock, "0")]) });
    assert_eq!(v2(&s).value(SHOP, c.ts()), "1");
    s.ok(t.resolve(c.ts()));
    assert_eq!((s.ok(scan(c.ts())).pairs, s.locked()), (vec![], String::new()));
    assert_eq!(v2(&s).value(SHOP, c.ts()), "1");
}
