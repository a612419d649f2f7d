//! Region bounds, range deletions, and the requests that show records to operators.

use esker_model::memcomparable;
use esker_storage::split::{check_key_mode, split_keys};

use crate::harness::*;

#[test]
fn a_region_serves_only_its_own_keys() {
    let (c, whole) = Stores::one();
    c.commit(&[put("a", "1"), put("m", "1"), put("z", "1")]);
    let (left, right) = c.split("m");
    let (t, now) = (c.pessimistic("a"), c.ts());
    assert_eq!(shown(&left.ok(scan(now)).pairs), "a=1");
    assert_eq!(shown(&right.ok(ScanRequest { reverse: true, ..scan(now) }).pairs), "z=1 m=1");
    let errors = [
        left.refuses(get("m", now)),
        left.refuses(batch_get(&["a", "m"], now)),
        left.refuses(t.lock(&["a", "m"])),
        left.refuses(t.prewrite(&[put("a", "2"), put("m", "2")])),
        left.refuses(t.rollback(&["a", "m"])),
        right.refuses(t.status(now)),
    ];
    assert!(errors.iter().all(|error| error.key_not_in_region.is_some()), "{errors:?}");
    assert!(whole.refuses(scan(now)).epoch_not_match.is_some());
    assert!(whole.refuses(t.resolve(0)).epoch_not_match.is_some());
    assert_eq!((c.stored(1, Cf::Lock).len(), c.stored(1, Cf::Write).len()), (0, 3));
}

#[test]
fn no_split_key_lies_among_the_versions_of_a_key() {
    let (c, s) = Stores::one();
    for key in ["a", "a", "b", "b", "b", "exactly8"] {
        c.put(key, "1");
    }
    let (storage, records) = (c.storage(1), c.stored(1, Cf::Write));
    let whole = ["a", "b", "exactly8"].map(|key| memcomparable::encode(key.as_bytes()));
    assert_eq!(split_keys(storage.store(), &s.region, records.clone()), whole);
    let among = storage.split_at(s.region.id, s.region.epoch, vec![records[3].clone()]);
    assert!(format!("{:?}", c.run(among)).contains("among the versions"));
    // A region cannot be split at its first key.
    assert!(split_keys(storage.store(), &c.split("exactly8").1.region, records).is_empty());
}

#[test]
fn raw_keys_that_extend_an_encoded_key_are_split_unless_that_key_has_records() {
    let (c, s) = Stores::one();
    let storage = c.storage(1);
    let raw = |name: &str, id: &str| {
        Bytes::from([&memcomparable::encode(name.as_bytes()), id.as_bytes()].concat())
    };
    let split = |key| c.run(storage.split_at(s.region.id, s.region.epoch, vec![key]));
    assert!(split(raw("orders", "2")).is_err(), "no raw key shows that this is not a version");
    for key in [raw("orders", "1"), raw("orders", "2"), raw("users", "1"), raw("users", "2")] {
        s.ok(RawPutRequest { key, ..raw_put("", 0) });
    }
    c.put("users", "1");
    let found = split_keys(storage.store(), &s.region, vec![raw("orders", "2"), raw("users", "2")]);
    assert_eq!(found, [raw("orders", "2"), raw("users", "")]);
    assert!(format!("{:?}", split(raw("users", "2"))).contains("among the versions"));
    assert_eq!(split(raw("orders", "2")).unwrap().len(), 2);
    assert_eq!(c.at("users").value("users", c.ts()), "1");
}

/// Splits the only region at a raw key that is the encoded `orders` and then `tail`. Returns the left part.
fn split_inside_orders(c: &Stores, whole: &Endpoint, tail: &[u8]) -> Endpoint {
    let key = Bytes::from([&memcomparable::encode(b"orders")[..], tail].concat());
    whole.ok(RawPutRequest { key: key.clone(), ..raw_put("", 0) });
    c.run(c.storage(1).split_at(whole.region.id, whole.region.epoch, vec![key])).unwrap();
    c.until("both parts are there", || c.storage(1).store().delegates().count() == 2);
    c.at("orders")
}

#[test]
fn a_transaction_ends_although_its_primary_straddles_a_raw_boundary() {
    let (c, s) = Stores::one();
    let (left, t) = (split_inside_orders(&c, &s, b"2"), c.begin("orders"));
    left.aborts(t.prewrite(&[put("orders", "1")]), "in the middle of key");
    assert_eq!(left.ok(t.status(c.ts())).action(), Action::LockNotExistRollback);
    assert!(left.idle(t.secondaries(&["orders"])).locks.is_empty());
    left.idle(t.rollback(&["orders"]));
    assert!(c.stored(1, Cf::Write).is_empty());
}

#[test]
fn a_rollback_on_a_straddling_key_refuses_a_prewrite_that_arrives_after_a_merge() {
    let endings: [fn(&Endpoint, &Txn); 3] = [
        |left, t| drop(left.ok(t.status(MAX))),
        |left, t| drop(left.ok(t.secondaries(&["orders"]))),
        |left, t| drop(left.ok(t.rollback(&["orders"]))),
    ];
    // The boundary lies before the positions of all versions, and then after them.
    for (tail, end) in [b"\0", b"\xff"].into_iter().flat_map(|tail| endings.map(|end| (tail, end)))
    {
        let (c, s) = Stores::one();
        let left = split_inside_orders(&c, &s, tail);
        let (older, t) = (c.begin("orders"), c.begin("orders"));
        end(&left, &t);
        end(&left, &older);
        let (whole, write) = (c.merge("orders", "z"), [put("orders", "late")]);
        for t in [t, older] {
            whole.aborts(t.prewrite(&write), "is rolled back");
            whole.aborts(t.prewrite_async(&write, &[]), "is rolled back");
            whole.aborts(t.one_phase(&write), "is rolled back");
            whole.aborts(t.at(c.ts()).lock(&["orders"]), "is rolled back");
        }
        c.put("orders", "new");
        assert_eq!(whole.value("orders", c.ts()), "new");
        assert!(whole.show("orders").values.is_empty());
    }
}

#[test]
fn errors_show_transactions_boundaries_that_decode_and_raw_clients_the_stored_ones() {
    let (c, whole) = Stores::one();
    let at = keys(&["projects/1", "projects/2"]);
    c.run(c.storage(1).split_at(whole.region.id, whole.region.epoch, at)).unwrap();
    let rounded = memcomparable::encode(b"projects");
    let starts = |error: esker_rpc::proto::errorpb::Error| -> Vec<Bytes> {
        let current = error.epoch_not_match.unwrap().current_regions;
        current.into_iter().map(|region| region.start_key).collect()
    };
    assert!(starts(whole.refuses(get("z", c.ts()))).is_empty());
    assert!(starts(whole.refuses(raw_put("z", 0))).contains(&bytes("projects/2")));
    assert!(whole.of_version_0_4().refuses(get("z", c.ts())).region_not_found.is_some());
    assert_eq!(c.at("a").refuses(get("z", c.ts())).key_not_in_region.unwrap().end_key, rounded);
}

#[test]
fn one_request_splits_at_more_keys_than_one_command_takes() {
    let (_c, s) = Stores::one();
    let key = |number: usize| bytes(&format!("k{number:04}"));
    let request = |count| SplitRegionRequest {
        split_keys: (0..count).rev().map(key).collect(),
        ..Default::default()
    };
    let regions = s.ok(request(520)).regions;
    let ends = regions.iter().map(|region| memcomparable::decode(&region.end_key).map(Bytes::from));
    assert!(ends.eq((0..520).map(|number| Some(key(number))).chain([None])));
}

#[test]
fn a_raw_key_does_not_split_a_region_that_holds_only_keys_of_transactions() {
    let (c, s) = Stores::one();
    let storage = c.storage(1);
    let check = |keys: &[Bytes]| check_key_mode(storage.store(), &s.region, keys);
    let both = [memcomparable::encode(b"c"), bytes("m")];
    assert_eq!(check(&both), Ok(()), "an empty region is of no kind");
    let t = c.begin("k");
    s.ok(t.prewrite(&[put("k", "1")]));
    assert!(check(&both).is_err(), "a lock is enough");
    s.ok(t.commit(&["k"], c.ts()));
    let message = check(&both).unwrap_err().to_string();
    assert!(message.contains("m is named as a raw key: add --txn"), "{message}");
    assert_eq!(check(&both[..1]), Ok(()));
    s.ok(raw_put("raw", 0));
    assert_eq!(check(&both), Ok(()), "it has both kinds");
}

/// Gives each key a version, a lock and two long values.
fn fill(c: &Stores, keys: &[&str]) {
    for key in keys {
        c.put(key, &long("1"));
        c.at(key).ok(c.begin(key).prewrite(&[put(key, &long("2"))]));
    }
}

/// Whether the store has all records of these keys, and no others.
fn has_only(c: &Stores, store: u64, keys: &[&str]) -> bool {
    [(Cf::Lock, 1), (Cf::Write, 1), (Cf::Value, 2)].into_iter().all(|(cf, each)| {
        let plain =
            |key: &Bytes| memcomparable::decode(&key[..memcomparable::length(key).unwrap()]);
        let stored = c.stored(store, cf).into_iter().map(|key| text(&plain(&key).unwrap()));
        stored.eq(keys.iter().flat_map(|key| vec![*key; each]))
    })
}

#[test]
fn a_range_is_deleted_with_its_locks_as_far_as_it_lies_in_the_region() {
    let (c, _) = Stores::one();
    let (left, _) = c.split("m");
    left.ok(raw_put("c-raw", 0));
    fill(&c, &["a", "b", "c", "d", "z"]);
    let range = |start, end| DeleteRangeRequest {
        start_key: bytes(start),
        end_key: bytes(end),
        ..Default::default()
    };
    left.idle(DeleteRangeRequest { notify_only: true, ..range("", "") });
    left.aborts(range("d", "b"), "after its end");
    left.ok(range("b", "d"));
    assert!(has_only(&c, 1, &["a", "d", "z"]));
    left.ok(range("b", ""));
    assert!(has_only(&c, 1, &["a", "z"]));
    assert_eq!(c.stored(1, Cf::Default), ["c-raw"]);
}

#[test]
fn a_range_is_destroyed_on_all_replicas_by_a_store_that_leads_none_of_it() {
    let (c, _) = Stores::three();
    c.split("m");
    let (left, right) = (c.transfer("a", 1), c.transfer("z", 2));
    fill(&c, &["a", "b", "x", "z"]);
    c.await_followers(&right);
    let range = |start, end| UnsafeDestroyRangeRequest {
        start_key: bytes(start),
        end_key: bytes(end),
        context: None,
    };
    let any = left.on(3).with(|context| *context = Context::default());
    any.start(range("b", "")).fails("abort");
    any.ok(range("b", "z"));
    c.until("it is gone", || (1..=3).all(|store| has_only(&c, store, &["a", "z"])));
}

#[test]
fn an_operator_is_shown_all_of_a_key_and_finds_one_by_its_transaction() {
    let (c, s) = Stores::one();
    let [done, failed, open] = ["b", "b", "b"].map(|key| c.begin(key));
    s.ok(done.prewrite(&[put("b", &long("1"))]));
    s.ok(done.commit(&["b"], done.start + 1));
    s.ok(failed.rollback(&["b"]));
    s.ok(open.prewrite(&[put("b", "2"), put("c", "2")]));
    c.commit(&[put("a", "1"), put("b\0", &long("3"))]);
    let info = s.show("b");
    assert_eq!(s.records("b"), [(Op::Rollback, failed.start), (Op::Put, done.start + 1)]);
    assert_eq!(info.values, [MvccValue { start_ts: done.start, value: bytes(&long("1")) }]);
    let lock = info.lock.clone().unwrap();
    assert_eq!((lock.start_ts, lock.short_value), (open.start, bytes("2")));
    let found = |start_ts| s.ok(MvccGetByStartTsRequest { start_ts, context: None });
    for t in [done, failed, open] {
        let found = found(t.start);
        assert_eq!((found.key, found.info), (bytes("b"), Some(info.clone())));
    }
    assert_eq!(found(c.ts()), MvccGetByStartTsResponse::default());
}
