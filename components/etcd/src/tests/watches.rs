//! Watches: order, progress, compaction and memory.

use super::*;
use crate::error::Error;
use crate::watch::PROGRESS_INTERVAL;

/// A sequencer that keeps few changes in memory.
async fn forgetful(memory: &Memory) -> Leader {
    Leader::start_with(
        memory,
        TestTerm::default(),
        Quotas { recent_bytes: 10_000, ..Quotas::new(0) },
    )
    .await
}

/// etcd#18089.
#[tokio::test(start_paused = true)]
async fn a_watch_from_the_compacted_revision_gets_its_deletion() {
    let memory = Memory::new();
    let leader = Leader::start(&memory).await;
    leader.write(put("a", "", 0)).await;
    let deleted = leader.write(delete("a", "")).await;
    leader.compact(deleted).await;
    for leader in [leader, Leader::start(&memory).await] {
        let mut stream = leader.stream();
        stream.create("a", "", deleted).await;
        assert_eq!(revisions(&stream.drain().await), [deleted]);
        stream.create("a", "", deleted - 1).await;
        let responses = stream.drain().await;
        assert!(matches!(&responses[..], [it] if it.canceled && it.compact_revision == deleted));
    }
}

/// etcd#15220.
#[tokio::test(start_paused = true)]
async fn progress_never_overtakes_events() {
    let leader = forgetful(&Memory::new()).await;
    let (large, mut stream) = ("x".repeat(300_000), leader.stream());
    stream.create("live", "", 0).await;
    for _ in 0..20 {
        leader.write(txn([put("live", &large, 0), put("past", &large, 0)])).await;
    }
    stream.create("past", "", 2).await;
    stream.ask_progress();
    let mut responses = stream.drain().await;
    let progress = responses.pop().unwrap();
    assert_eq!((progress.watch_id, progress.header.unwrap().revision), (-1, 21));
    assert!(responses.len() > 10 && responses.iter().all(|it| !it.events.is_empty()));
    for id in 0..2 {
        let own: Vec<_> = responses.iter().filter(|it| it.watch_id == id).cloned().collect();
        assert_eq!(revisions(&own), (2..=21).collect::<Vec<_>>());
    }
}

/// etcd#15271.
#[tokio::test(start_paused = true)]
async fn a_watch_that_resumes_at_a_member_behind_it_does_not_go_back() {
    let memory = Memory::new();
    let old = Leader::start(&memory).await;
    old.write(put("a", "", 0)).await;
    let mut stream = old.stream();
    let request = WatchCreateRequest {
        key: "a".into(),
        start_revision: 5,
        progress_notify: true,
        ..Default::default()
    };
    stream.send(RequestUnion::CreateRequest(request));
    assert!(stream.watches.next().await.unwrap().created);
    old.write(put("a", "", 0)).await;
    stream.ask_progress();
    assert!(tokio::time::timeout(3 * PROGRESS_INTERVAL, stream.watches.next()).await.is_err());
    old.write(put("a", "", 0)).await;
    old.write(put("a", "", 0)).await;
    assert_eq!(revisions(&stream.drain().await), [5]);
    old.term.has_ended.send_replace(true);
    assert_eq!(stream.watches.next().await, Err(Error::LeaderChanged));
}

#[tokio::test(start_paused = true)]
async fn an_idle_watch_is_told_the_revision() {
    let leader = Leader::start(&Memory::new()).await;
    let mut stream = leader.stream();
    let request = WatchCreateRequest {
        key: "a".into(),
        progress_notify: true,
        watch_id: 7,
        ..Default::default()
    };
    stream.send(RequestUnion::CreateRequest(request.clone()));
    stream.send(RequestUnion::CreateRequest(request));
    assert!(
        matches!(&stream.drain().await[..], [own, again] if own.watch_id == 7 && again.canceled)
    );
    let revision = leader.write(put("other", "", 0)).await;
    let progress = stream.watches.next().await.unwrap();
    assert_eq!((progress.watch_id, progress.header.unwrap().revision), (7, revision));
}

#[tokio::test(start_paused = true)]
async fn a_consumer_that_does_not_read_takes_no_memory_and_misses_nothing() {
    let leader = forgetful(&Memory::new()).await;
    let (mut stream, mut compacted) = (leader.stream(), leader.stream());
    stream.create("a", "b", 0).await;
    compacted.create("a", "b", 0).await;
    for key in 0..500 {
        leader.write(put(&format!("a{}", key % 7), &"x".repeat(20_000), 0)).await;
    }
    let events = &leader.sequencer.quotas.events;
    assert_eq!(events.used(), 0);
    let mut responses = vec![stream.watches.next().await.unwrap()];
    assert!(responses[0].events.len() < 100, "a response has about a MiB");
    responses.extend(stream.drain().await);
    assert_eq!(revisions(&responses), (2..502).collect::<Vec<_>>());
    leader.compact(100).await;
    assert_eq!(compacted.watches.next().await.unwrap().compact_revision, 100);
}

#[tokio::test(start_paused = true)]
async fn a_hundred_thousand_watches_share_a_stream_and_further_ones_are_refused_in_the_end() {
    const WATCHES: usize = 100_000;
    let quotas =
        Quotas { watches: esker_common::quota::Quota::new(WATCHES * 800), ..Quotas::new(0) };
    // As much as a node with the standard budget has for etcd.
    assert!(quotas.watches.limit() < Quotas::new(768 << 20).watches.limit());
    let leader = Leader::start_with(&Memory::new(), TestTerm::default(), quotas).await;
    let (mut stream, mut created) = (leader.stream(), 0);
    while !stream.create(&format!("{}", created % 1_000), "", 0).await.canceled {
        created += 1;
    }
    assert!((WATCHES..WATCHES * 11 / 10).contains(&created), "{created}");
    leader.write(put("999", "", 0)).await;
    assert_eq!(stream.drain().await.len(), created / 1_000);
    drop(stream);
    assert_eq!(leader.sequencer.quotas.watches.used(), 0);
    assert_eq!(leader.sequencer.state.lock().subscribers.index.spans().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_large_revision_is_divided_only_for_a_watch_that_asks_for_fragments() {
    let leader = forgetful(&Memory::new()).await;
    for key in 0..5 {
        leader.write(put(&format!("{key}"), &"x".repeat(1 << 20), 0)).await;
    }
    let mut stream = leader.stream();
    for fragment in [false, true] {
        let (key, range_end) = ("0".into(), "9".into());
        let request =
            WatchCreateRequest { key, range_end, prev_kv: true, fragment, ..Default::default() };
        stream.send(RequestUnion::CreateRequest(request));
    }
    stream.drain().await;
    leader.write(delete("0", "9")).await;
    let responses = stream.drain().await;
    let shape: Vec<_> =
        responses.iter().map(|it| (it.watch_id, it.events.len(), it.fragment)).collect();
    assert_eq!(
        shape,
        [(0, 5, false), (1, 1, true), (1, 1, true), (1, 1, true), (1, 1, true), (1, 1, false)]
    );
}

#[tokio::test(start_paused = true)]
async fn a_revision_above_the_quota_is_delivered_beside_a_slow_consumer() {
    let [events, responses] = [1 << 20, 0].map(esker_common::quota::Quota::new);
    let quotas = Quotas { events, responses, ..Quotas::new(0) };
    let leader = Leader::start_with(&Memory::new(), TestTerm::default(), quotas).await;
    for key in 0..3 {
        leader.write(put(&format!("{key}"), &"x".repeat(1 << 20), 0)).await;
    }
    let (mut slow, mut stream) = (leader.stream(), leader.stream());
    slow.create("slow", "", 0).await;
    slow.create("slow", "", 0).await;
    stream.create("0", "9", 0).await;
    leader.write(put("slow", &"x".repeat(100_000), 0)).await;
    slow.watches.next().await.unwrap();
    assert!(leader.sequencer.quotas.events.used() > 0, "the second watch has not had its turn");
    let deleted = leader.write(delete("0", "9")).await;
    assert_eq!(revisions(&stream.drain().await), [deleted; 3]);
}
