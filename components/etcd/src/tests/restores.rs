//! Restores of all keys and of a prefix, from a snapshot of rows into an empty or a used keyspace.

use esker_client::ClientError;
use esker_client::bulk::Entry;
use esker_model::KeyRange;
use futures_util::stream::BoxStream;
use tokio::time::sleep;

use super::*;
use crate::backup::{self, Pages, RowSource};
use crate::error::Error;
use crate::eval::restore::MAX_RESTORES;
use crate::proto::etcdrestorepb::step_request::{Clear, Finish, Step};
use crate::proto::etcdrestorepb::{Keys, Page, StepRequest, StepResponse};

/// What a backup of some keys stores.
struct Backup {
    keys: KeyRange,
    rows: Vec<Entry>,
}

impl RowSource for Backup {
    type Error = ClientError;

    fn read(&self, range: KeyRange) -> BoxStream<'static, Result<Vec<Entry>, ClientError>> {
        let rows = self.rows.iter().filter(|row| range.contains(&row.key)).cloned().collect();
        stream::iter([Ok(rows)]).boxed()
    }
}

impl Backup {
    fn of(memory: &Memory, start: &str, end: &str) -> Backup {
        let end = (!end.is_empty()).then(|| end.to_owned().into());
        let keys = KeyRange::new(start.to_owned().into(), end).unwrap();
        let (mut rows, copied) = (memory.lock().current(), backup::rows_of(&keys));
        rows.retain(|(row, _)| copied.iter().any(|range| range.contains(row)));
        let narrow = |(row, content)| backup::narrow(&keys, Entry::put(row, content)).unwrap();
        Backup { rows: rows.into_iter().map(narrow).collect(), keys }
    }

    fn begin(&self) -> Step {
        Step::Begin(Keys { start: self.keys.start().clone(), end: self.keys.end().cloned() })
    }

    async fn pages(&self) -> Vec<Page> {
        let (mut pages, mut all) = (Pages::open(self, &self.keys).await.unwrap(), Vec::new());
        while let Some(page) = pages.next().await.unwrap() {
            all.push(page);
        }
        all
    }
}

impl Leader {
    async fn step(&self, restore: u64, step: Step) -> Result<StepResponse> {
        self.sequencer.restore(&StepRequest { restore, step: Some(step) }).await
    }

    async fn load(&self, id: u64, backup: &Backup) {
        assert_eq!(self.step(id, backup.begin()).await, Ok(StepResponse::default()));
        for page in backup.pages().await {
            self.step(id, Step::Load(page)).await.unwrap();
        }
    }

    /// Finishes a restore, and returns the revision after it.
    async fn finish(&self, id: u64) -> i64 {
        self.step(id, Step::Finish(Finish::default())).await.unwrap();
        self.sequencer.revision().await.unwrap()
    }

    async fn restore(&self, id: u64, backup: &Backup) -> i64 {
        self.load(id, backup).await;
        self.finish(id).await
    }

    async fn pairs(&self, key: &str, range_end: &str) -> Vec<KeyValue> {
        self.range(span(key, range_end)).await.unwrap().kvs
    }
}

/// Rows whose timestamps are a second after 1970, so that a restore raises the revision to about a million.
async fn cluster() -> (Memory, Leader) {
    let memory = Memory::new();
    sleep(Duration::from_secs(1)).await;
    let leader = Leader::start(&memory).await;
    (memory, leader)
}

#[tokio::test(start_paused = true)]
async fn a_restore_keeps_pairs_and_leases_and_goes_on_above_every_revision_of_the_source() {
    let ((rows, source), (target_rows, target)) = (cluster().await, cluster().await);
    source.grant(1, 600).await;
    source.grant(2, 600).await;
    source.write(txn([put("a", "old", 0), put("gone", "", 0)])).await;
    // A checkpoint writes these rows, and the journal has the next.
    sleep(Duration::from_secs(5)).await;
    source.write(txn([put("a", "new", 0), put("b", "leased", 1), delete("gone", "")])).await;
    let (backup, saved) = (Backup::of(&rows, "", ""), source.pairs("a", "z").await);
    let seen = source.write(put("a", "lost", 0)).await;

    target.grant(3, 600).await;
    assert_eq!(target.get("a").await, None);
    let restored = target.restore(1, &backup).await;
    assert!(restored > seen);
    assert_eq!(target.get("a").await.as_ref(), Some(&saved[0]));
    assert_eq!(target.sequencer.leases(b"").await.unwrap().0.leases.len(), 3);

    let target = Leader::start(&target_rows).await;
    assert_eq!(target.pairs("a", "z").await, saved);
    let past = RangeRequest { revision: seen, ..span("a", "") };
    assert_eq!(target.range(past).await, Err(Error::Compacted));
    assert_eq!(target.sequencer.revoke(1, &Bytes::new()).await, Ok(restored + 1));
    assert_eq!(target.get("b").await, None);

    let seen = target.write(put("a", "lost again", 0)).await;
    sleep(Duration::from_secs(1)).await;
    let second = Leader::start(&rows).await;
    second.write(delete("a", "z")).await;
    assert!(second.restore(1, &backup).await > seen, "a later restore of the same backup");
}

#[tokio::test(start_paused = true)]
async fn a_backup_of_a_prefix_has_nothing_of_other_keys_in_its_journal() {
    let (rows, source) = cluster().await;
    source.write(txn([put("app/key", "mine", 0), put("other", "secret", 0)])).await;
    let has = |backup: &Backup, text: &[u8]| {
        let mut contents = backup.rows.iter().flat_map(|row| &row.value);
        contents.any(|content| content.windows(text.len()).any(|window| window == text))
    };
    let backup = Backup::of(&rows, "app/", "app0");
    assert!(has(&Backup::of(&rows, "", ""), b"secret"));
    assert!(has(&backup, b"mine") && !has(&backup, b"secret") && !has(&backup, b"other"));
    assert_eq!(backup.pages().await[0].pairs, source.pairs("app/", "app0").await);
}

#[tokio::test(start_paused = true)]
async fn a_prefix_is_restored_in_place_while_other_keys_keep_their_history_and_watches() {
    let (rows, leader) = cluster().await;
    let first = leader.write(txn([put("app/key", "saved", 0), put("other", "1", 0)])).await;
    let backup = Backup::of(&rows, "app/", "app0");
    let refused = leader.step(1, backup.begin()).await.unwrap();
    assert_eq!(refused.existing_key.unwrap(), "app/key");
    let deleted = leader.write(delete("app/", "app0")).await;
    let (mut app, mut other) = (leader.stream(), leader.stream());
    app.create("app/", "app0", 0).await;
    other.create("other", "", 0).await;

    leader.load(1, &backup).await;
    for request in
        [put("app/new", "", 0), Request::RequestRange(span("app/key", "")), delete("a", "b")]
    {
        assert_eq!(leader.kv(request).await, Err(Error::Restoring));
    }
    let during = leader.write(put("other", "2", 0)).await;
    assert!(app.drain().await.is_empty());
    let mut late = leader.stream();
    late.create("app/", "app0", 0).await;
    let restored = leader.finish(1).await;
    let after = leader.write(txn([put("app/key", "changed", 0), put("other", "3", 0)])).await;

    let mut resumed = leader.stream();
    resumed.create("app/key", "", during + 1).await;
    for mut stream in [app, late, resumed] {
        let responses = stream.drain().await;
        assert!(matches!(&responses[..], [it] if it.canceled && it.compact_revision == restored));
    }
    assert_eq!(revisions(&other.drain().await), [during, after]);
    let at = |key: &str, revision| leader.range(RangeRequest { revision, ..span(key, "") });
    assert_eq!(at("other", first).await.unwrap().kvs[0].value, "1");
    assert_eq!(at("app/key", first).await, Err(Error::Compacted));

    // The deletion of the old history spares the restored version.
    leader.compact(restored).await;
    let pair = at("app/key", restored).await.unwrap().kvs.remove(0);
    assert!(pair.value == "saved" && pair.create_revision == first && pair.mod_revision > deleted);
    let mut stream = leader.stream();
    stream.create("app/", "app0", restored).await;
    assert_eq!(revisions(&stream.drain().await), [after]);
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_awaits_a_revision_of_the_lost_cluster_is_cancelled() {
    let ((rows, source), (_, target)) = (cluster().await, cluster().await);
    source.write(put("config", "saved", 0)).await;
    let mut stream = target.stream();
    stream.create("config", "", 33).await;
    target.restore(1, &Backup::of(&rows, "", "")).await;
    target.write(put("config", "new", 0)).await;
    assert!(matches!(&stream.drain().await[..], [it] if it.canceled && it.compact_revision > 33));
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_restore_keeps_its_fence_and_its_leases_until_it_is_resumed() {
    let ((rows, source), (target_rows, target)) = (cluster().await, cluster().await);
    source.grant(1, 2).await;
    source.write(put("app/key", "leased", 1)).await;
    let backup = Backup::of(&rows, "app/", "app0");
    target.load(1, &backup).await;
    drop(target);

    let target = Leader::start(&target_rows).await;
    sleep(Duration::from_secs(60)).await;
    assert_eq!(target.range(span("app/key", "")).await, Err(Error::Restoring));
    assert_eq!(target.sequencer.revoke(1, &Bytes::new()).await, Err(Error::Restoring));
    assert_eq!(target.sequencer.leases(b"").await.unwrap().0.leases.len(), 1);
    target.restore(1, &backup).await;
    assert!(target.step(1, backup.begin()).await.unwrap().is_finished);
    assert_eq!(target.get("app/key").await.unwrap().lease, 1);
    sleep(Duration::from_secs(3)).await;
    assert_eq!(target.get("app/key").await, None);
}

#[tokio::test(start_paused = true)]
async fn an_abort_deletes_only_the_restored_keys_and_counts_stay_exact() {
    let ((rows, source), (target_rows, target)) = (cluster().await, cluster().await);
    let fill = async |leader: &Leader, prefix: &str, parts: usize| {
        for part in 0..parts {
            leader
                .write(txn((0..100).map(|key| put(&format!("{prefix}{part}/{key}"), "", 0))))
                .await;
        }
    };
    fill(&source, "m/", 30).await;
    let backup = Backup::of(&rows, "m/", "m0");
    target.step(9, Step::Clear(Clear {})).await.unwrap();
    target.finish(9).await;
    assert_eq!(target_rows.lock().commits, 0, "that restore never began");

    fill(&target, "a/", 7).await;
    fill(&target, "z/", 7).await;
    let all = RangeRequest { count_only: true, ..span("a", "\0") };
    let count = async || target.range(all.clone()).await.unwrap().count;
    assert_eq!(count().await, 1_400);
    target.restore(1, &backup).await;
    assert_eq!(count().await, 4_400);
    target.write(delete("m/", "m0")).await;
    target.load(2, &backup).await;
    while target.step(2, Step::Clear(Clear {})).await.unwrap().deleted_keys > 0 {}
    target.step(2, Step::Finish(Finish { is_given_up: true })).await.unwrap();
    assert_eq!(count().await, 1_400);
    // The abort was interrupted before it removed the mark, and the restore is run again.
    target.restore(2, &backup).await;
    assert_eq!(count().await, 4_400);
}

#[tokio::test(start_paused = true)]
async fn an_abort_deletes_nothing_once_the_fence_is_lifted() {
    let (rows, source) = cluster().await;
    source.write(put("app/key", "saved", 0)).await;
    let backup = Backup::of(&rows, "app/", "app0");
    for is_given_up in [false, true] {
        let (_rows, target) = cluster().await;
        target.load(1, &backup).await;
        target.step(1, Step::Finish(Finish { is_given_up })).await.unwrap();
        target.write(put("app/key", "a client's", 0)).await;
        let cleared = target.step(1, Step::Clear(Clear {})).await;
        assert_eq!(cleared.is_ok(), is_given_up, "{cleared:?}");
        assert_eq!(target.get("app/key").await.unwrap().value, "a client's");
    }
}

#[tokio::test(start_paused = true)]
async fn a_page_is_refused_whole_if_its_lease_is_anothers_or_a_key_is_not_fenced() {
    let ((rows, source), (_, target)) = (cluster().await, cluster().await);
    source.grant(1, 600).await;
    source.write(txn([put("a", "", 1), put("b", "", 0)])).await;
    let (backup, pages) = (Backup::of(&rows, "a", "b"), Backup::of(&rows, "", "").pages().await);
    target.step(1, backup.begin()).await.unwrap();
    let outside = target.step(1, Step::Load(pages[0].clone())).await;
    assert!(matches!(outside, Err(Error::Malformed(_))), "{outside:?}");
    target.grant(1, 60).await;
    let taken = target.step(1, Step::Load(backup.pages().await.remove(0))).await;
    assert!(taken.unwrap_err().to_string().contains("lease 1 has another TTL or owner"));
    target.finish(1).await;
    assert_eq!(target.pairs("a", "z").await, []);
}

#[tokio::test(start_paused = true)]
async fn the_oldest_of_too_many_restores_becomes_a_compaction() {
    let ((rows, leader), mut first) = (cluster().await, None);
    for id in 0..=MAX_RESTORES as u64 {
        let backup = Backup::of(&rows, &format!("{id}/"), &format!("{id}0"));
        first = first.or(Some(leader.restore(id, &backup).await));
    }
    let state = leader.sequencer.state.lock();
    assert_eq!((state.restores.all.len(), Some(state.head.compacted)), (MAX_RESTORES, first));
}
