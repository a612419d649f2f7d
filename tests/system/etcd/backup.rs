//! Backups and restores of etcd's keys. `components/etcd/src/tests/restores.rs` has the sequencer's part.

use esker::ErrorKind;
use esker::backup::{
    self, CreateOptions, Location, RestoreOptions, Restored, S3Options, Selection,
};
use esker_model::KeyRange;

use super::*;

/// A cluster of one store, with a client of etcd's API.
struct Site {
    cluster: esker::Cluster,
    etcd: Etcd,
}

fn prefix(name: &str) -> Selection {
    let (start, end) = (format!("{name}/").into(), format!("{name}0").into());
    Selection::range(KeyRange::new(start, Some(end)).expect("not empty"))
}

fn folder() -> (tempfile::TempDir, Location) {
    let folder = tempfile::tempdir().unwrap();
    let location = Location::create(folder.path().to_str().unwrap(), &S3Options::default());
    (folder, location.unwrap())
}

impl Site {
    async fn start() -> Site {
        let cluster = embedded(1).await;
        Site { etcd: Etcd::connect(cluster.placement_address()).await, cluster }
    }

    /// Gives the head a region of its own, so that batches are journaled.
    async fn split_keyspace(&self) {
        let bound = memcomparable::encode(b"x\xff\xff\xfdl");
        self.cluster.client().await.unwrap().split_region(vec![bound]).await.unwrap();
    }

    async fn back_up(&self, location: &Location, selection: Selection) {
        let mut options = CreateOptions::default();
        (options.selection, options.incremental) = (selection, true);
        backup::create(&self.cluster.txn_client().await.unwrap(), location, &options)
            .await
            .unwrap();
    }

    async fn restore(
        &self,
        location: &Location,
        options: RestoreOptions,
    ) -> backup::Result<Restored> {
        backup::restore(&self.cluster.txn_client().await.unwrap(), location, &options).await
    }

    async fn delete(&self, key: &str, range_end: &str) {
        let RangeRequest { key, range_end, .. } = range(key, range_end);
        let request = DeleteRangeRequest { key, range_end, prev_kv: false };
        self.etcd.kv().delete_range(request).await.unwrap();
    }

    async fn values(&self) -> Vec<Bytes> {
        self.etcd.values(range("\0", "\0")).await.unwrap()
    }
}

fn only(selection: Selection) -> RestoreOptions {
    let mut options = RestoreOptions::default();
    options.selection = selection;
    options
}

async fn assert_compacted(responses: &mut Streaming<WatchResponse>) {
    let response = tokio::time::timeout(MAX_WAIT, responses.message()).await.expect("a response");
    let response = response.unwrap().unwrap();
    assert!(response.canceled && response.compact_revision > 0, "{response:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_goes_on_above_the_lost_revisions_in_a_target_whose_keys_are_deleted() {
    let ((source, target), (_folder, location)) =
        (tokio::join!(Site::start(), Site::start()), folder());
    let lease = source.etcd.grant(600).await.unwrap();
    source.etcd.put("key", "saved", lease).await.unwrap();
    source.back_up(&location, Selection::default()).await;
    let seen = source.etcd.put("key", "lost", 0).await.unwrap();

    target.etcd.grant(600).await.unwrap();
    target.etcd.put("early", "", 0).await.unwrap();
    let refusal = target.restore(&location, RestoreOptions::default()).await.unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::AlreadyExists);
    assert!(refusal.to_string().contains("the etcd key `early`"), "{refusal}");
    target.delete("early", "").await;
    let (mut watch, _) = target.etcd.watch(range("key", ""), seen + 1).await;
    let restored = target.restore(&location, RestoreOptions::default()).await.unwrap();
    assert_eq!(restored.totals.txn_records, 1);

    assert_eq!(target.values().await, ["saved"]);
    assert!(target.etcd.put("key", "new", lease).await.unwrap() > seen);
    assert_compacted(&mut watch).await;
    tokio::join!(source.cluster.stop(), target.cluster.stop());
}

#[tokio::test(flavor = "multi_thread")]
async fn revisions_do_not_repeat_although_the_backup_precedes_the_first_one() {
    let ((source, target), (_folder, location)) =
        (tokio::join!(Site::start(), Site::start()), folder());
    source.back_up(&location, Selection::default()).await;
    let seen = source.etcd.put("key", "lost", 0).await.unwrap();
    target.restore(&location, RestoreOptions::default()).await.unwrap();
    assert!(target.etcd.put("key", "new", 0).await.unwrap() > seen);
    tokio::join!(source.cluster.stop(), target.cluster.stop());
}

#[tokio::test(flavor = "multi_thread")]
async fn one_applications_keys_are_backed_up_and_restored_beside_anothers() {
    let (source, target) = tokio::join!(Site::start(), Site::start());
    let ((_whole, whole), (_part, part)) = (folder(), folder());
    source.etcd.put("app/1", "one", 0).await.unwrap();
    source.split_keyspace().await;
    source.back_up(&part, prefix("app")).await;
    for (key, value) in [("other/1", "theirs"), ("app/2", "two")] {
        source.etcd.put(key, value, 0).await.unwrap();
    }
    source.back_up(&part, prefix("app")).await;
    source.back_up(&whole, Selection::default()).await;

    target.etcd.put("other/1", "live", 0).await.unwrap();
    target.restore(&part, RestoreOptions::default()).await.unwrap();
    assert_eq!(target.values().await, ["one", "two", "live"]);

    source.etcd.put("other/1", "later", 0).await.unwrap();
    for (location, options) in [(&whole, only(prefix("app"))), (&part, RestoreOptions::default())] {
        source.delete("app/", "app0").await;
        let (mut app, _) = source.etcd.watch(range("app/", "app0"), 0).await;
        let (mut other, _) = source.etcd.watch(range("other/", "other0"), 0).await;
        source.restore(location, options).await.unwrap();
        assert_eq!(source.values().await, ["one", "two", "later"]);
        assert_compacted(&mut app).await;
        let next = source.etcd.put("other/1", "later", 0).await.unwrap();
        assert_eq!(revisions(&mut other, 1).await, [next]);
    }
    tokio::join!(source.cluster.stop(), target.cluster.stop());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_to_a_timestamp_has_the_writes_before_it_and_none_that_was_sent_after_it() {
    let (site, (_folder, location)) = (Site::start().await, folder());
    let client = site.cluster.txn_client().await.unwrap();
    site.back_up(&location, prefix("app")).await;
    let mut moments = Vec::new();
    for round in 0..6 {
        if round == 3 {
            site.split_keyspace().await;
        }
        site.etcd.put("app/key", &round.to_string(), 0).await.unwrap();
        // The sequencer prepares its next transaction meanwhile.
        site.etcd.values(range("app/", "app0")).await.unwrap();
        moments.push(client.timestamp().await.unwrap());
        site.delete("app/", "app0").await;
    }
    site.back_up(&location, prefix("app")).await;
    for (round, moment) in moments.into_iter().enumerate() {
        let mut options = RestoreOptions::default();
        options.at = Some(moment);
        site.restore(&location, options).await.unwrap();
        assert_eq!(site.values().await, [round.to_string()]);
        site.delete("app/", "app0").await;
    }
    site.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_restore_serves_no_part_of_its_keys_and_is_aborted_or_resumed() {
    let (site, (_folder, location)) = (Site::start().await, folder());
    for key in 0..8 {
        site.etcd.put(&format!("app/{key}"), &"x".repeat(200_000), 0).await.unwrap();
    }
    site.back_up(&location, prefix("app")).await;
    site.delete("app/", "app0").await;
    let (client, count) = (site.cluster.txn_client().await.unwrap(), async || {
        let request = RangeRequest { count_only: true, ..range("app/", "app0") };
        site.etcd.kv().range(request).await.map(|response| response.get_ref().count)
    });
    let interrupt = async || {
        let mut slow = RestoreOptions::default();
        slow.rate = backup::RateLimit::new(200_000);
        let progress = slow.progress.clone();
        let has_loaded = eventually("a page is loaded", MAX_WAIT, async || {
            let status = progress.status();
            let is_loading = status.step == "writing etcd's keys" && status.records > 0;
            if is_loading { Ok(()) } else { Err(format!("{status:?}")) }
        });
        tokio::select! {
            ended = site.restore(&location, slow) => panic!("{ended:?}"),
            () = has_loaded => {}
        }
        assert_eq!(count().await.unwrap_err().code(), Code::Unavailable);
        site.etcd.put("other", "served", 0).await.unwrap();
    };
    interrupt().await;
    let (_other, other) = folder();
    let mut rows = CreateOptions::default();
    rows.selection = Selection::range(esker_etcd::backup::keyspace());
    let refusal = backup::create(&client, &other, &rows).await.unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::InUse, "{refusal}");
    backup::abort_restore(&client, &location, &RestoreOptions::default()).await.unwrap();
    assert_eq!(site.values().await, ["served"]);
    interrupt().await;
    assert!(site.restore(&location, RestoreOptions::default()).await.unwrap().is_resumed);
    assert_eq!(count().await.unwrap(), 8);
    site.cluster.stop().await;
}

/// Release 0.2.0 wrote this full backup and its increment, whose changes are in the journal. Never change them.
#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_an_earlier_release_is_restored_in_part_and_whole() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/components/backup/samples/format-1-etcd");
    let (site, location) =
        (Site::start().await, Location::open(folder, &S3Options::default()).unwrap());
    site.restore(&location, only(prefix("app"))).await.unwrap();
    let pairs = site.etcd.kv().range(range("\0", "\0")).await.unwrap().into_inner().kvs;
    let found: Vec<_> = pairs
        .iter()
        .map(|it| (&it.value[..], it.create_revision, it.mod_revision, it.lease != 0))
        .collect();
    assert_eq!(found, [(&b"one"[..], 2, 5, false), (b"two", 5, 5, true)]);

    site.delete("app/", "app0").await;
    site.restore(&location, RestoreOptions::default()).await.unwrap();
    assert_eq!(site.values().await, ["one", "two", "theirs"]);
    site.cluster.stop().await;
}
