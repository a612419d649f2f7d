//! Takeovers: crashes, lost responses, deposed leaders and restores.

use tokio::sync::oneshot;
use tokio::time::sleep;

use super::memory::Fault;
use super::*;
use crate::error::Error;

#[tokio::test(start_paused = true)]
async fn reads_of_an_unused_keyspace_write_nothing() {
    let memory = Memory::new();
    let leader = Leader::start(&memory).await;
    assert_eq!(leader.get("health").await, None);
    assert_eq!(leader.stream().create("a", "", 0).await.header.unwrap().revision, 1);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(memory.lock().commits, 0);
}

/// etcd#17780.
#[tokio::test(start_paused = true)]
async fn the_revision_does_not_fall_after_a_crash_although_its_last_change_is_compacted() {
    let memory = Memory::new();
    let leader = Leader::start(&memory).await;
    leader.write(put("a", "", 0)).await;
    let deleted = leader.write(delete("a", "")).await;
    leader.compact(deleted).await;
    drop(leader);
    let leader = Leader::start(&memory).await;
    assert_eq!(leader.sequencer.revision().await, Ok(deleted));
    assert_eq!(leader.write(put("b", "", 0)).await, deleted + 1);
}

#[tokio::test(start_paused = true)]
async fn a_commit_whose_response_is_lost_closes_the_sequencer_and_the_next_one_has_it() {
    let memory = Memory::new();
    let leader = Leader::start(&memory).await;
    leader.write(put("a", "1", 0)).await;
    memory.lock().fault = Some(Fault::LoseResponse);
    assert_eq!(leader.kv(put("a", "2", 0)).await, Err(Error::LeaderFailed));
    assert_eq!(leader.range(span("a", "")).await, Err(Error::LeaderChanged));
    assert_eq!(Leader::start(&memory).await.get("a").await.unwrap().value, "2");
}

#[tokio::test(start_paused = true)]
async fn a_late_commit_of_a_deposed_sequencer_is_fenced_before_its_successor_has_a_write() {
    let memory = Memory::new();
    let old = Leader::start(&memory).await;
    old.write(put("a", "1", 0)).await;
    let (arrive, arrival) = oneshot::channel::<()>();
    memory.lock().fault = Some(Fault::Delay(arrival));
    let taking_over = async {
        sleep(Duration::from_millis(10)).await;
        old.lose_lease();
        let new = Leader::start(&memory).await;
        drop(arrive);
        new
    };
    let (late, new) = tokio::join!(old.kv(put("a", "late", 0)), taking_over);
    assert_eq!(late, Err(Error::LeaderChanged));
    assert_eq!(new.write(put("b", "", 0)).await, 3);
    assert_eq!(new.get("a").await.unwrap().value, "1");
}

#[tokio::test(start_paused = true)]
async fn a_prepared_transaction_is_fenced_by_a_later_write_of_the_head() {
    let memory = Memory::new();
    let old = Leader::start(&memory).await;
    old.write(put("a", "1", 0)).await;
    sleep(Duration::from_millis(10)).await;
    let new = Leader::start(&memory).await;
    let begins = memory.lock().begins;
    assert_eq!(old.kv(put("a", "late", 0)).await, Err(Error::LeaderChanged));
    assert_eq!(memory.lock().begins, begins, "the write has used the prepared transaction");
    assert_eq!(new.write(put("b", "", 0)).await, 3);
    assert_eq!(new.get("a").await.unwrap().value, "1");
}

#[tokio::test(start_paused = true)]
async fn a_deposed_sequencer_serves_nothing_from_its_cache() {
    let leader = Leader::start(&Memory::new()).await;
    leader.write(put("a", "1", 0)).await;
    leader.lose_lease();
    assert_eq!(leader.range(span("a", "")).await, Err(Error::LeaderChanged));
    assert_eq!(leader.kv(delete("absent", "")).await, Err(Error::LeaderChanged));
}

#[tokio::test(start_paused = true)]
async fn a_restore_into_an_unused_keyspace_is_noticed_by_the_next_request() {
    let (source, target) = (Memory::new(), Memory::new());
    let revision = Leader::start(&source).await.write(put("a", "saved", 0)).await;
    let leader = Leader::start(&target).await;
    assert_eq!(leader.get("a").await, None);
    let rows = source.lock().current();
    target.lock().write(rows.into_iter().map(|(row, content)| (row, Some(content))).collect());
    assert_eq!(leader.range(span("a", "")).await, Err(Error::LeaderChanged));
    assert_eq!(Leader::start(&target).await.get("a").await.unwrap().mod_revision, revision);
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_restore_holds_up_only_a_keyspace_that_the_cluster_has_not_used() {
    let memory = Memory::new();
    Leader::start(&memory).await.write(put("a", "", 0)).await;
    for (other_cluster, is_served) in [(Some(2), false), (None, true)] {
        let term = Arc::new(TestTerm { other_cluster, is_restoring: true, ..TestTerm::default() });
        let started = sequencer::start(Arc::new(memory.clone()), term, Arc::new(Quotas::new(0)));
        assert_eq!(started.await.is_ok(), is_served);
    }
}

#[tokio::test(start_paused = true)]
async fn placements_pairs_are_imported_once_with_their_revisions() {
    let (key, value) = ("old".into(), "kept".into());
    let pair = KeyValue { key, value, create_revision: 3, mod_revision: 7, version: 2, lease: 0 };
    let term = || TestTerm { pairs: vec![pair.clone()], ..TestTerm::default() };
    let memory = Memory::new();
    let leader = Leader::start_with(&memory, term(), Quotas::new(0)).await;
    assert_eq!(leader.get("old").await.as_ref(), Some(&pair));
    assert_eq!(leader.write(delete("old", "")).await, 8);
    assert_eq!(Leader::start_with(&memory, term(), Quotas::new(0)).await.get("old").await, None);
}

#[tokio::test(start_paused = true)]
async fn the_revision_does_not_fall_at_an_import_although_the_last_put_stays_in_placement() {
    let (key, value) = ("old".into(), "kept".into());
    let pair = KeyValue { key, value, create_revision: 3, mod_revision: 7, version: 2, lease: 0 };
    let term = TestTerm { pairs: vec![pair.clone()], revision: 20, ..TestTerm::default() };
    let leader = Leader::start_with(&Memory::new(), term, Quotas::new(0)).await;
    let seen = leader.range(RangeRequest { revision: 20, ..span("old", "") }).await.unwrap();
    assert_eq!(seen.kvs, [pair]);
    assert_eq!(leader.write(put("new", "", 0)).await, 21);
    let mut stream = leader.stream();
    stream.create("a", "\0", 20).await;
    assert_eq!(revisions(&stream.drain().await), [21]);
}

/// Tries every row, truncated and with each byte changed.
#[tokio::test(start_paused = true)]
async fn corrupt_rows_cause_errors_and_no_panic() {
    let source = Memory::new();
    let leader = Leader::start(&source).await;
    leader.grant(1, 60).await;
    for request in [put("a", "1", 1), put("a", "2", 0), put("b", "1", 1), delete("a", "")] {
        leader.write(request).await;
    }
    let (rows, mut refused) = (source.lock().current(), 0);
    for (row, content) in &rows {
        for (at, flip) in (0..content.len()).flat_map(|at| [(at, 0), (at, 1), (at, 0x80)]) {
            let mut corrupt = content[..if flip == 0 { at } else { content.len() }].to_vec();
            corrupt.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= flip);
            let memory = Memory::new();
            let all = rows.iter().cloned().chain([(row.clone(), corrupt.into())]);
            memory.lock().write(all.map(|(row, content)| (row, Some(content))).collect());
            let started = sequencer::start(
                Arc::new(memory),
                Arc::new(TestTerm::default()),
                Arc::new(Quotas::new(0)),
            );
            let Ok((sequencer, _task)) = started.await else {
                refused += 1;
                continue;
            };
            let range = Request::RequestRange(RangeRequest { revision: 3, ..span("a", "\0") });
            refused += usize::from(sequencer.kv(&range, &Bytes::new()).await.is_err());
            let mut watches =
                Watches::of_spans(sequencer, &[crate::span::Span::prefix(b"")], 1).unwrap();
            while let Ok(Ok(_)) =
                tokio::time::timeout(Duration::from_millis(1), watches.next()).await
            {}
        }
    }
    assert!(refused > 20, "only {refused} were refused");
}
