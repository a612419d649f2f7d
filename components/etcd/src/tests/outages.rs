//! One region of the keyspace is unavailable: writes are refused, and reads and watches go on.

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::*;
use crate::error::Error;

/// The deadline of the stores' client.
const REFUSAL_TIME: Duration = Duration::from_secs(20);

/// A sequencer whose journal has a history record, after which the history's region refuses writes.
/// The key `a` has the value `2`.
async fn start_without_history() -> (Memory, Leader) {
    let memory = Memory::new();
    memory.lock().full_table = Some(b'h');
    memory.lock().refusal_time = REFUSAL_TIME;
    let leader = Leader::start(&memory).await;
    leader.write(put("a", "1", 0)).await;
    leader.write(put("a", "2", 0)).await;
    (memory, leader)
}

fn is_refused<T>(result: &Result<T>) -> bool {
    matches!(result, Err(Error::Storage(_)))
}

async fn recover(memory: &Memory) {
    memory.lock().full_table = None;
    memory.lock().unreadable_table = None;
    sleep(2 * REFUSAL_TIME).await;
}

#[tokio::test(start_paused = true)]
async fn a_batch_that_cannot_be_journaled_is_refused_and_ends_no_watch() {
    let large = Command::Kv(put("a", &"x".repeat(200_000), 0));
    for command in [Command::Compact(3), large] {
        let (memory, leader) = start_without_history().await;
        let mut stream = leader.stream();
        stream.create("a", "\0", 0).await;
        let (beside, direct) = tokio::join!(leader.kv(put("b", "", 0)), leader.command(command));
        assert!(is_refused(&beside) && is_refused(&direct), "{beside:?} {direct:?}");
        let old = leader.range(RangeRequest { revision: 2, ..span("a", "\0") }).await.unwrap();
        assert_eq!((old.header.unwrap().revision, &old.kvs[0].value[..]), (3, &b"1"[..]));

        recover(&memory).await;
        assert_eq!(leader.write(put("c", "", 0)).await, 4);
        assert_eq!(revisions(&stream.drain().await), [4]);
        assert_eq!(leader.get("a").await.unwrap().value, "2");
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_queue_is_refused_within_seconds_once_a_checkpoint_has_failed() {
    let (_memory, leader) = start_without_history().await;
    assert!(is_refused(&leader.command(Command::Compact(3)).await));
    let began = Instant::now();
    let puts = join_all((0..5_000).map(|_| leader.kv(put("b", "", 0))));
    let (puts, sync) = tokio::join!(puts, leader.command(Command::Sync));
    assert!(puts.iter().all(is_refused) && sync.is_ok());
    assert!(began.elapsed() <= Duration::from_secs(3), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_write_whose_key_cannot_be_read_is_refused_with_its_batch() {
    let memory = Memory::new();
    let leader = Leader::start(&memory).await;
    leader.write(put("a", "1", 0)).await;
    memory.lock().unreadable_table = Some(b'k');
    let (beside, unread) = tokio::join!(leader.kv(put("a", "2", 0)), leader.kv(delete("b", "c")));
    assert!(is_refused(&beside) && is_refused(&unread), "{beside:?} {unread:?}");
    assert_eq!(leader.get("a").await.unwrap().value, "1");
    recover(&memory).await;
    assert_eq!(leader.write(put("b", "", 0)).await, 3);
}

#[tokio::test(start_paused = true)]
async fn a_lease_whose_keys_cannot_be_read_expires_when_they_can() {
    let memory = Memory::new();
    let leader = Leader::start(&memory).await;
    leader.grant(1, 5).await;
    leader.write(put("a", "1", 1)).await;
    memory.lock().unreadable_table = Some(b'a');
    memory.lock().refusal_time = REFUSAL_TIME;
    sleep(3 * REFUSAL_TIME).await;
    assert_eq!(leader.range(span("a", "b")).await.unwrap().count, 1);
    recover(&memory).await;
    assert_eq!(leader.get("a").await, None);
}

#[tokio::test(start_paused = true)]
async fn a_renewal_that_was_refused_beside_another_write_can_be_repeated() {
    let memory = Memory::new();
    let leader = Leader::start(&memory).await;
    leader.grant(1, 15).await;
    memory.lock().unreadable_table = Some(b'k');
    memory.lock().refusal_time = REFUSAL_TIME;
    let renew = async |after: u64| {
        sleep(Duration::from_secs(after)).await;
        leader.sequencer.keep_alive(1, &Bytes::new()).await.map(|response| response.ttl)
    };
    let (unread, renewed) = tokio::join!(leader.kv(put("a", "", 0)), renew(5));
    assert!(is_refused(&unread) && is_refused(&renewed), "{unread:?} {renewed:?}");
    assert_eq!(renew(2).await, Ok(15));
}

#[tokio::test(start_paused = true)]
async fn a_deadline_that_an_abandoned_batch_did_not_record_is_recorded_later() {
    let memory = Memory::new();
    let old = Leader::start(&memory).await;
    // The second lease expires before the first one's deadline is due to be recorded, at 200 s.
    for (lease, ttl, key) in [(1, 300, "a"), (2, 190, "b")] {
        old.grant(lease, ttl).await;
        old.write(put(key, "", lease)).await;
    }
    old.sequencer.keep_alive(1, &Bytes::new()).await.unwrap();
    memory.lock().unreadable_table = Some(b'a');
    sleep(Duration::from_secs(220)).await;
    recover(&memory).await;
    drop(old);
    let new = Leader::start(&memory).await;
    sleep(Duration::from_secs(50)).await;
    assert_eq!(new.get("a").await, None);
}

#[tokio::test(start_paused = true)]
async fn a_candidate_that_leaves_while_writes_are_refused_does_not_get_the_lock() {
    let (memory, leader) = start_without_history().await;
    let (caller, name) = (leader.caller(), Bytes::from("lock"));
    for lease in [1, 2] {
        leader.grant(lease, 3_600).await;
    }
    caller.campaign(&name, 1, None).await.unwrap();
    tokio::select! {
        won = caller.campaign(&name, 2, None) => panic!("the lock is held: {won:?}"),
        () = async {
            sleep(Duration::from_millis(10)).await;
            assert!(is_refused(&leader.command(Command::Compact(3)).await));
        } => {}
    }
    sleep(REFUSAL_TIME).await;
    assert!(leader.get("lock/2").await.is_some());
    recover(&memory).await;
    assert_eq!(leader.get("lock/2").await, None);
}
