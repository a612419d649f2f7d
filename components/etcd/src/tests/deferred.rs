//! Large ranges hold up no write, even inside a transaction that writes.

use futures_util::future::{join, join_all};
use tokio::time::{Instant, sleep};

use super::*;

const KEYS: i64 = 20_000;

async fn filled(memory: &Memory) -> Leader {
    let leader = Leader::start(memory).await;
    for part in 0..KEYS / 100 {
        leader.write(txn((0..100).map(|key| put(&format!("k/{part:03}/{key:02}"), "", 0)))).await;
    }
    leader
}

fn first() -> Request {
    Request::RequestRange(RangeRequest { limit: 1, ..span("k/", "k0") })
}

/// The first key and the count of each range.
fn ranges(response: Response) -> Vec<(Bytes, i64)> {
    match response {
        Response::ResponseRange(range) => vec![(range.kvs[0].key.clone(), range.count)],
        Response::ResponseTxn(txn) => {
            txn.responses.into_iter().filter_map(|op| op.response).flat_map(ranges).collect()
        }
        _ => Vec::new(),
    }
}

#[tokio::test(start_paused = true)]
async fn a_put_does_not_wait_for_the_count_in_an_earlier_transaction() {
    let memory = Memory::new();
    let leader = filled(&memory).await;
    let before = memory.lock().rows_scanned;
    let later = async {
        leader.write(put("k/later", "", 0)).await;
        memory.lock().rows_scanned - before
    };
    let (counted, scanned) = join(leader.kv(txn([put("other", "", 0), first()])), later).await;
    assert_eq!(ranges(counted.unwrap()), [("k/000/00".into(), KEYS)]);
    assert!(scanned < KEYS as usize / 2, "the put has waited for {scanned} rows");

    let before = memory.lock().rows_scanned;
    let counted = leader.kv(txn([put("k/last", "", 0), first()])).await;
    assert_eq!(ranges(counted.unwrap())[0].1, KEYS + 2);
    let scanned = memory.lock().rows_scanned - before;
    assert!(scanned < KEYS as usize / 2, "the counted spans were not used: {scanned} rows");
}

#[tokio::test(start_paused = true)]
async fn a_deferred_range_sees_the_writes_before_it_and_none_after_it() {
    let leader = filled(&Memory::new()).await;
    let nested = txn([delete("k/100/", "k/1000"), first()]);
    let steps = txn([first(), put("k/!", "", 0), first(), nested, put("k/ ", "", 0)]);
    let expected = [("k/000/00", KEYS), ("k/!", KEYS + 1), ("k/!", KEYS - 99)];
    let response = leader.kv(steps).await.unwrap();
    assert_eq!(ranges(response), expected.map(|(key, count)| (Bytes::from(key), count)));
    assert_eq!(ranges(leader.kv(first()).await.unwrap()), [("k/ ".into(), KEYS - 98)]);
}

#[tokio::test(start_paused = true)]
async fn a_put_waits_for_no_page_of_the_lists_on_a_slow_link() {
    let (memory, page_time) = (Memory::new(), Duration::from_secs(1));
    let leader = Leader::start(&memory).await;
    for key in 0..40 {
        leader.write(put(&format!("k/{key}"), &"x".repeat(200_000), 0)).await;
    }
    memory.lock().page_time = Some(page_time);
    let lists = join_all([0; 4].map(|_| leader.range(span("k/", "k0"))));
    let timed_put = async {
        sleep(page_time / 2).await;
        let began = Instant::now();
        leader.write(put("other", "", 0)).await;
        began.elapsed()
    };
    let (lists, took) = join(lists, timed_put).await;
    assert!(lists.into_iter().all(|list| list.unwrap().kvs.len() == 40));
    assert!(took < page_time / 10, "the put took {took:?}");
}
