//! The semantics of requests, tested case by case and against a model that copies all keys for each
//! revision.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use prost::Message as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::error::Error;
use crate::eval::validate::check_txn_elements;
use crate::proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use crate::proto::mvccpb::Event;
use crate::span::Span;

/// The keys at each revision, and all events.
struct Model {
    revisions: Vec<BTreeMap<Bytes, KeyValue>>,
    events: Vec<Event>,
}

impl Model {
    fn revision(&self) -> i64 {
        self.revisions.len() as i64 - 1
    }

    fn apply(&mut self, request: &Request) {
        let (mut keys, revision) = (self.revisions.last().unwrap().clone(), self.revision() + 1);
        let events = self.events.len();
        let requests = match request {
            Request::RequestTxn(txn) => {
                txn.success.iter().filter_map(|op| op.request.as_ref()).collect()
            }
            single => vec![single],
        };
        for request in requests {
            if let Request::RequestPut(put) = request {
                let old = keys.get(&put.key).cloned();
                let pair = KeyValue {
                    key: put.key.clone(),
                    value: put.value.clone(),
                    create_revision: old.as_ref().map_or(revision, |old| old.create_revision),
                    mod_revision: revision,
                    version: old.as_ref().map_or(1, |old| old.version + 1),
                    lease: 0,
                };
                keys.insert(put.key.clone(), pair.clone());
                self.events.push(Event { r#type: 0, kv: Some(pair), prev_kv: old });
            }
            if let Request::RequestDeleteRange(delete) = request {
                let span = Span::new(&delete.key, &delete.range_end);
                for (key, old) in keys.extract_if(.., |key, _| span.contains(key)) {
                    let kv = Some(KeyValue { key, mod_revision: revision, ..KeyValue::default() });
                    self.events.push(Event { r#type: 1, kv, prev_kv: Some(old) });
                }
            }
        }
        if self.events.len() > events {
            self.revisions.push(keys);
        }
    }

    fn range(&self, request: &RangeRequest) -> (Vec<KeyValue>, bool, i64) {
        let span = Span::new(&request.key, &request.range_end);
        let revision = if request.revision == 0 { self.revision() } else { request.revision };
        let keys = self.revisions[revision as usize].values();
        let mut kvs: Vec<KeyValue> =
            keys.filter(|pair| span.contains(&pair.key)).cloned().collect();
        let count = kvs.len() as i64;
        kvs.retain(|pair| !request.count_only && pair.mod_revision >= request.min_mod_revision);
        match (request.sort_target, request.sort_order) {
            (0, 2) => kvs.reverse(),
            (2, 1) => kvs.sort_by_key(|pair| pair.create_revision),
            (2, 2) => kvs.sort_by_key(|pair| -pair.create_revision),
            _ => {}
        }
        let more = request.limit > 0 && kvs.len() as i64 > request.limit;
        kvs.truncate(if more { request.limit as usize } else { usize::MAX });
        (kvs, more, count)
    }
}

fn random_span(random: &mut StdRng, keys: u32) -> (String, String) {
    let first = random.random_range(0..keys);
    let end = match random.random_range(0..4) {
        0 => String::new(),
        1 => "\0".to_owned(),
        _ => format!("{:03}", first + random.random_range(0..keys / 2 + 1)),
    };
    (format!("{first:03}"), end)
}

fn random_write(random: &mut StdRng, keys: u32) -> Request {
    if random.random_range(0..12) == 0 {
        let (key, end) = random_span(random, keys);
        return delete(&key, &end);
    }
    put(&format!("{:03}", random.random_range(0..keys)), &random.random::<u16>().to_string(), 0)
}

#[tokio::test(start_paused = true)]
async fn ranges_and_watches_of_any_revision_agree_with_a_model() {
    for seed in 0..12 {
        let (mut random, memory) = (StdRng::seed_from_u64(seed), Memory::new());
        let keys = [2, 12, 80][seed as usize % 3];
        // Little memory, so that the stores and the stored log are read.
        let quotas = || Quotas {
            cache_bytes: 4_000,
            recent_bytes: 6_000,
            journal_bytes: 30_000,
            ..Quotas::new(0)
        };
        let mut leader = Leader::start_with(&memory, TestTerm::default(), quotas()).await;
        if seed % 2 == 0 {
            // One large row and small pages make every read from the stores short.
            memory.lock().page_bytes = 60;
            let mut head = crate::layout::Head::EMPTY;
            head.max_row_bytes = 10 << 20;
            memory
                .lock()
                .write([(crate::layout::head_row(), Some(head.encode_to_vec().into()))].into());
            leader = Leader::start_with(&memory, TestTerm::default(), quotas()).await;
        }
        let mut model = Model { revisions: vec![BTreeMap::new(); 2], events: Vec::new() };
        let mut compacted = 1;
        for round in 0..100 {
            memory.lock().is_one_region = random.random_range(0..3) == 0;
            let mut writes = Vec::new();
            for _ in 0..random.random_range(1..8) {
                let several = txn([0; 3].map(|_| random_write(&mut random, keys)));
                let is_taken = random.random_range(0..4) == 0 && validate(&several).is_ok();
                writes.push(if is_taken { several } else { random_write(&mut random, keys) });
            }
            writes.iter().for_each(|write| model.apply(write));
            for written in join_all(writes.into_iter().map(|write| leader.kv(write))).await {
                written.unwrap();
            }
            if round % 40 == 39 {
                compacted = random.random_range(compacted + 1..=model.revision());
                leader.compact(compacted).await;
            }
            if round % 30 == 29 {
                drop(leader);
                leader = Leader::start_with(&memory, TestTerm::default(), quotas()).await;
            }

            for _ in 0..4 {
                let (key, end) = random_span(&mut random, keys);
                let (sort_target, sort_order) =
                    [(0, 0), (0, 2), (2, 1), (2, 2)][random.random_range(0..4)];
                let past = random.random_range(compacted..=model.revision());
                let request = RangeRequest {
                    revision: if random.random() { past } else { 0 },
                    limit: random.random_range(0..4),
                    count_only: random.random_range(0..8) == 0,
                    min_mod_revision: if random.random_range(0..4) == 0 { past / 2 } else { 0 },
                    sort_target,
                    sort_order,
                    ..span(&key, &end)
                };
                let found = leader.range(request.clone()).await.unwrap();
                assert_eq!(found.header.unwrap().revision, model.revision());
                assert_eq!(
                    (found.kvs, found.more, found.count),
                    model.range(&request),
                    "seed {seed}: {request:?}"
                );
            }

            let (key, end) = random_span(&mut random, keys);
            let (span, from) = (
                Span::new(key.as_bytes(), end.as_bytes()),
                random.random_range(compacted..=model.revision()),
            );
            let mut stream = leader.stream();
            stream.create(&key, &end, from).await;
            let found: Vec<Event> =
                stream.drain().await.into_iter().flat_map(|it| it.events).collect();
            let expected = model.events.iter().cloned().filter_map(|mut event| {
                let pair = event.kv.clone()?;
                event.prev_kv.take_if(|_| pair.mod_revision == compacted);
                (pair.mod_revision >= from && span.contains(&pair.key)).then_some(event)
            });
            assert_eq!(found, expected.collect::<Vec<_>>(), "seed {seed}: {span:?} from {from}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_paged_list_counts_its_range_once_and_stays_exact_under_writes() {
    const KEYS: i64 = 20_000;
    let memory = Memory::new();
    let leader = Leader::start(&memory).await;
    for first in (0..KEYS).step_by(100) {
        leader
            .write(txn((first..first + 100).map(|key| put(&format!("pod/{key:05}"), "", 0))))
            .await;
    }
    let revision = leader.sequencer.revision().await.unwrap();
    let (mut from, mut left) = ("pod/".to_owned(), KEYS);
    while left > 0 {
        let listed = leader
            .range(RangeRequest { limit: 500, revision, ..span(&from, "pod0") })
            .await
            .unwrap();
        assert_eq!((listed.count, listed.kvs.len(), listed.more), (left, 500, left > 500));
        from = format!("{}\0", str::from_utf8(&listed.kvs[499].key).unwrap());
        left -= 500;
        leader
            .write(txn([
                put(&format!("pod/{left:05}+"), "", 0),
                delete(&format!("pod/{:05}", left + 7), ""),
            ]))
            .await;
        leader.write(put(&format!("pod/{left:05}++"), "", 0)).await;
    }
    let scanned = memory.lock().rows_scanned;
    assert!(scanned < 4 * KEYS as usize, "{scanned} rows were scanned");
    let counted =
        leader.range(RangeRequest { count_only: true, ..span("pod/", "pod0") }).await.unwrap();
    assert_eq!(counted.count, KEYS + 40);
    assert!(memory.lock().rows_scanned - scanned < 1_100);
}

#[tokio::test(start_paused = true)]
async fn compaction_leaves_no_row_of_an_old_revision() {
    let memory = Memory::new();
    let leader = Leader::start(&memory).await;
    for round in 0..50 {
        leader.write(txn((0..100).map(|key| put(&format!("{key}"), &format!("{round}"), 0)))).await;
    }
    leader.write(delete("0", "\0")).await;
    let revision = leader.write(put("last", "", 0)).await;
    leader.compact(revision).await;
    assert_eq!(memory.lock().current().len(), 3, "the key, its entry in the log, and the head");
    let at =
        async |revision| leader.range(RangeRequest { revision, ..span("0", "") }).await.map(drop);
    assert_eq!(at(revision - 1).await, Err(Error::Compacted));
    assert_eq!(at(revision).await, Ok(()));
    assert_eq!(at(revision + 1).await, Err(Error::FutureRevision));
    assert_eq!(leader.command(Command::Compact(revision)).await.unwrap_err(), Error::Compacted);
}

#[tokio::test(start_paused = true)]
async fn nested_comparisons_see_the_keys_before_the_transaction_and_ranges_see_its_writes() {
    let leader = Leader::start(&Memory::new()).await;
    let Request::RequestTxn(mut nested) = txn([Request::RequestRange(span("a", "b"))]) else {
        unreachable!()
    };
    nested.compare.push(Compare {
        target: CompareTarget::Version.into(),
        key: "a".into(),
        target_union: Some(TargetUnion::Version(0)),
        ..Compare::default()
    });
    let response = leader.kv(txn([put("a", "new", 0), Request::RequestTxn(nested)])).await.unwrap();
    let Response::ResponseTxn(mut outer) = response else { panic!("{response:?}") };
    let Some(Response::ResponseTxn(mut inner)) = outer.responses.remove(1).response else {
        panic!()
    };
    let Some(Response::ResponseRange(range)) = inner.responses.remove(0).response else { panic!() };
    assert!(inner.succeeded && range.kvs[0].value == "new" && range.kvs[0].mod_revision == 2);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_fails_midway_leaves_nothing_and_spares_its_batch() {
    let quotas = Quotas { responses: esker_common::quota::Quota::new(100_000), ..Quotas::new(0) };
    let leader = Leader::start_with(&Memory::new(), TestTerm::default(), quotas).await;
    leader.write(put("large", &"x".repeat(200_000), 0)).await;
    let failing =
        txn([put("a", "lost", 0), put("b", "lost", 0), Request::RequestRange(span("large", ""))]);
    let results =
        join_all([put("a", "1", 0), failing, put("c", "1", 0)].map(|it| leader.kv(it))).await;
    assert!(matches!(results[..], [Ok(_), Err(Error::Limit(_)), Ok(_)]), "{results:?}");
    let found = leader.range(span("a", "d")).await.unwrap().kvs;
    let found: Vec<_> =
        found.iter().map(|pair| (&pair.key[..], &pair.value[..], pair.mod_revision)).collect();
    assert_eq!(found, [(&b"a"[..], &b"1"[..], 3), (b"c", b"1", 4)]);
    assert_eq!(leader.sequencer.quotas.responses.used(), 0);
}

#[test]
fn requests_over_the_limits_are_refused_with_etcds_errors() {
    let puts = |count: usize| txn((0..count).map(|key| put(&format!("k{key}"), "", 0)));
    let cases = [
        (puts(128), Ok(())),
        (puts(129), Err(Error::TooManyOps)),
        (txn([puts(128)]), Err(Error::TooManyOps)),
        (txn([put("a", "", 0), txn([put("a", "", 0)])]), Err(Error::DuplicateKey)),
        (txn([put("b", "", 0), delete("a", "c")]), Err(Error::DuplicateKey)),
        (txn([delete("a", "c"), delete("b", "")]), Ok(())),
        (put("", "", 0), Err(Error::EmptyKey)),
        (put("a", &"x".repeat(1_500_000), 0), Ok(())),
        (put("a", &"x".repeat(3 << 19), 0), Err(Error::RequestTooLarge)),
        (put(&"k".repeat(7_169), "", 0), Err(Error::KeyTooLong(7_169))),
        (
            Request::RequestRange(RangeRequest { sort_order: 3, ..span("a", "") }),
            Err(Error::InvalidSortOption),
        ),
    ];
    for (number, (request, expected)) in cases.into_iter().enumerate() {
        assert_eq!(validate(&request), expected, "case {number}");
    }
    let elements = |request: Request| match request {
        Request::RequestTxn(txn) => check_txn_elements(&txn.encode_to_vec()),
        _ => unreachable!(),
    };
    assert_eq!(elements(txn(vec![puts(64); 64])), Ok(()));
    assert_eq!(elements(txn([txn([puts(20_000)])])), Err(Error::TooManyOps));
}
