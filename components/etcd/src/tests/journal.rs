//! The journal: its records, its checkpoints, and takeovers in the middle of either.

use tokio::sync::oneshot;
use tokio::time::sleep;

use super::memory::Fault;
use super::*;
use crate::error::Error;
use crate::layout;
use crate::state::leases::TAKEOVER_GRACE;

const MOMENT: Duration = Duration::from_millis(10);

/// The commits of a checkpoint, counted from the second record: three tables, and after the third record the head.
const CHECKPOINT_COMMITS: [usize; 4] = [1, 2, 3, 5];

fn records(memory: &Memory) -> usize {
    memory.lock().current().iter().filter(|(row, _)| *row > layout::head_row()).count()
}

/// Two small batches begin a checkpoint, and three fill the journal.
async fn start(memory: &Memory) -> Leader {
    let quotas = Quotas { journal_bytes: 6 << 10, ..Quotas::new(0) };
    Leader::start_with(memory, TestTerm::default(), quotas).await
}

#[tokio::test(start_paused = true)]
async fn only_a_small_batch_over_several_regions_is_journaled() {
    let large = "x".repeat(200_000);
    for (is_one_region, value, expected) in [(true, "", 0), (false, "", 1), (false, &large, 0)] {
        let memory = Memory::new();
        memory.lock().is_one_region = is_one_region;
        Leader::start(&memory).await.write(put("a", value, 0)).await;
        assert_eq!(records(&memory), expected, "{is_one_region} {}", value.len());
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_batch_is_not_hidden_by_earlier_records() {
    let (memory, large) = (Memory::new(), "x".repeat(200_000));
    let leader = Leader::start(&memory).await;
    for request in [put("a", "small", 0), put("b", "kept", 0), put("a", &large, 0)] {
        leader.write(request).await;
    }
    assert_eq!(records(&memory), 0);
    for leader in [Some(leader), None] {
        let leader = if let Some(leader) = leader { leader } else { Leader::start(&memory).await };
        let found = leader.range(span("a", "c")).await.unwrap().kvs;
        assert_eq!(found.iter().map(|pair| &pair.value).collect::<Vec<_>>(), [&large[..], "kept"]);
    }
}

#[tokio::test(start_paused = true)]
async fn checkpoints_bound_the_journal_and_leave_earlier_views_as_they_were() {
    let memory = Memory::new();
    let leader = Leader::start(&memory).await;
    leader.write(put("a", "first", 0)).await;
    let (view, _) = leader.sequencer.view().await;
    let mut most = 0;
    for round in 0..600 {
        leader.write(put("a", &round.to_string(), 0)).await;
        most = most.max(records(&memory));
    }
    assert!((200..=512).contains(&most), "{most} records");
    assert_eq!(view.pair(b"a").await.unwrap().unwrap().value, "first");
    assert_eq!(leader.range(span("a", "b")).await.unwrap().kvs[0].value, "599");
}

#[tokio::test(start_paused = true)]
async fn a_checkpoint_that_fails_or_is_late_at_any_commit_changes_nothing() {
    for (number, is_late) in CHECKPOINT_COMMITS.into_iter().flat_map(|n| [(n, false), (n, true)]) {
        let memory = Memory::new();
        let old = start(&memory).await;
        let first = old.write(put("a", "1", 0)).await;
        let (arrive, arrival) = oneshot::channel::<()>();
        memory.lock().fault =
            Some(if is_late { Fault::Delay(arrival) } else { Fault::LoseResponse });
        memory.lock().commits_before_fault = number;
        for value in ["2", "3"] {
            old.kv(put("a", value, 0)).await.unwrap();
            sleep(MOMENT).await;
        }
        assert!(memory.lock().fault.is_none(), "the checkpoint has met the fault");

        let new = start(&memory).await;
        assert_eq!(new.get("a").await.unwrap().value, "3");
        new.write(put("a", &"4".repeat(200_000), 0)).await;
        assert_eq!(records(&memory), 0);
        drop(arrive);
        old.sequencer.closed().await;

        let last = start(&memory).await;
        assert_eq!(last.get("a").await.unwrap().version, 4, "commit {number}, late: {is_late}");
        let mut stream = last.stream();
        stream.create("a", "", first).await;
        assert_eq!(revisions(&stream.drain().await), [first, first + 1, first + 2, first + 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn batches_pass_a_slow_checkpoint_until_the_journal_is_full_or_one_is_direct() {
    for (passing, value) in [(1, String::new()), (0, "x".repeat(200_000))] {
        let memory = Memory::new();
        let leader = start(&memory).await;
        leader.write(put("a", "", 0)).await;
        let (arrive, arrival) = oneshot::channel::<()>();
        memory.lock().fault = Some(Fault::Delay(arrival));
        memory.lock().commits_before_fault = 1;
        for _ in 0..=passing {
            leader.write(put("a", "", 0)).await;
            sleep(MOMENT).await;
        }
        let mut waiting = std::pin::pin!(leader.write(put("a", &value, 0)));
        assert!(tokio::time::timeout(MOMENT, &mut waiting).await.is_err());
        drop(arrive);
        waiting.await;
        assert_eq!(start(&memory).await.get("a").await.unwrap().version, 3 + passing);
    }
}

#[tokio::test(start_paused = true)]
async fn a_checkpoint_that_begins_after_a_takeover_writes_nothing() {
    let memory = Memory::new();
    let old = start(&memory).await;
    old.write(put("a", "1", 0)).await;
    let (respond, response) = oneshot::channel::<()>();
    memory.lock().fault = Some(Fault::DelayResponse(response));
    let taking_over = async {
        sleep(MOMENT).await;
        let new = start(&memory).await;
        new.write(put("a", "3", 0)).await;
        let revision = new.write(put("a", "4", 0)).await;
        new.compact(revision).await;
        drop(respond);
    };
    tokio::join!(old.kv(put("a", "2", 0)), taking_over).0.unwrap();
    old.sequencer.closed().await;
    assert_eq!(start(&memory).await.get("a").await.unwrap().value, "4");
}

#[tokio::test(start_paused = true)]
async fn a_record_that_arrives_between_a_successors_read_and_its_claim_is_kept() {
    let memory = Memory::new();
    let old = Leader::start(&memory).await;
    old.write(put("a", "1", 0)).await;
    sleep(MOMENT).await;
    // The successor's read of the head is slow, and its read of the journal uses the same
    // timestamp.
    memory.lock().stall = Some(2 * MOMENT);
    let (term, quotas) = (Arc::new(TestTerm::default()), Arc::new(Quotas::new(0)));
    let writing = async {
        sleep(MOMENT).await;
        old.kv(put("a", "acknowledged", 0)).await.unwrap();
    };
    let (started, ()) =
        tokio::join!(sequencer::start(Arc::new(memory.clone()), term, quotas), writing);
    assert_eq!(started.err(), Some(Error::LeaderChanged));
    assert_eq!(Leader::start(&memory).await.get("a").await.unwrap().value, "acknowledged");
}

#[tokio::test(start_paused = true)]
async fn a_region_that_refuses_a_checkpoint_stops_no_read_and_lets_no_journal_grow() {
    let memory = Memory::new();
    memory.lock().full_table = Some(b'h');
    let old = start(&memory).await;
    old.grant(1, 5).await;
    for value in ["0", "1", "1", "2"] {
        old.write(put("a", value, 1)).await;
        sleep(MOMENT).await;
    }
    let check = async |leader: &Leader| {
        for _ in 0..10 {
            assert!(matches!(leader.kv(put("b", "", 0)).await, Err(Error::Storage(_))));
            assert_eq!(leader.get("a").await.unwrap().value, "2");
        }
        assert!(records(&memory) == 3 && !leader.sequencer.is_closed());
    };
    check(&old).await;
    let new = start(&memory).await;
    check(&new).await;
    memory.lock().full_table = None;
    new.write(put("b", "", 0)).await;
    sleep(TAKEOVER_GRACE + MOMENT).await;
    assert_eq!(new.get("a").await, None, "its lease has expired");
}

#[tokio::test(start_paused = true)]
async fn an_idle_journal_is_emptied() {
    let memory = Memory::new();
    let leader = Leader::start(&memory).await;
    leader.write(put("a", "1", 0)).await;
    assert_eq!(records(&memory), 1);
    sleep(Duration::from_secs(3)).await;
    assert_eq!(records(&memory), 0);
    assert_eq!(Leader::start(&memory).await.get("a").await.unwrap().value, "1");
}

#[tokio::test(start_paused = true)]
async fn a_journal_that_lacks_a_record_is_refused() {
    let memory = Memory::new();
    let leader = Leader::start(&memory).await;
    leader.write(put("a", "", 0)).await;
    let lost = layout::record_row(leader.sequencer.state.lock().head.commits);
    leader.write(put("b", "", 0)).await;
    memory.lock().write([(lost, None)].into());
    let (term, quotas) = (Arc::new(TestTerm::default()), Arc::new(Quotas::new(0)));
    let started = sequencer::start(Arc::new(memory), term, quotas).await;
    assert!(matches!(started.err(), Some(Error::Corrupt(_))));
}
