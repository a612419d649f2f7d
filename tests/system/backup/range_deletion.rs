//! Backups of ranges that transactions delete, and of transactional values that expire.

use std::time::Duration;

use esker::backup::{RestoreOptions, Selection, restore};
use esker_model::Timestamp;

use super::{Site, in_memory, numbered, pairs_at, prefixed};

impl Site {
    async fn delete_prefix(&self, prefix: &str) -> Timestamp {
        let mut txn = self.txn.begin_optimistic().await.expect("it begins");
        txn.delete_range(esker::prefix(prefix)).await.expect("it is buffered");
        txn.commit().await.expect("it commits")
    }

    async fn expiry(&self, key: &str) -> Option<Timestamp> {
        self.txn.history(key).await.expect("it is read").versions[0].expires_ts
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_increment_restores_to_before_and_after_a_range_deletion() {
    let (source, location) = (Site::start(1).await, in_memory());
    source.fill([numbered("a/", 50, 10), numbered("b/", 50, 3_000)].concat()).await;
    source.back_up(&location, false).await;
    source.fill(numbered("b/", 60, 20)).await;
    let deleted = source.delete_prefix("b/").await;
    source.fill(numbered("b/", 5, 30)).await;
    source.back_up(&location, true).await;
    for (at, rows) in [(Some(deleted.previous()), 110), (Some(deleted), 50), (None, 55)] {
        let target = Site::start(1).await;
        let restored = target.restore_at(&location, at).await.expect("the restore completes");
        let expected = pairs_at(&source.txn, restored.timestamp).await;
        assert_eq!((expected.len(), target.txn_pairs().await), (rows, expected));
        target.cluster.stop().await;
    }
    source.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_emptied_and_restored_in_place_with_the_expiry_of_its_rows() {
    let (site, location) = (Site::start(1).await, in_memory());
    let mut txn = site.txn.begin_optimistic().await.unwrap();
    for (key, value) in [numbered("orders/", 100, 10), numbered("users/", 10, 10)].concat() {
        txn.put(key, value).await.unwrap();
    }
    txn.put_with_ttl("orders/cart", "1", Duration::from_secs(3_600)).await.unwrap();
    txn.commit().await.unwrap();
    let (before, expiry) = (site.txn_pairs().await, site.expiry("orders/cart").await);
    assert!(expiry.is_some());
    site.back_up(&location, false).await;

    let mut options = RestoreOptions::default();
    options.selection = Selection::range(prefixed("orders/"));
    for _ in 0..2 {
        site.txn.put("orders/0007", "damaged").await.unwrap();
        let refusal = restore(&site.txn, &location, &options).await.unwrap_err().to_string();
        assert!(refusal.contains("esker txn delete-range"), "{refusal}");
        site.json("txn delete-range --prefix orders/").await;
        restore(&site.txn, &location, &options).await.expect("the restore completes");
        assert_eq!(
            (site.txn_pairs().await, site.expiry("orders/cart").await),
            (before.clone(), expiry)
        );
    }
    site.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_keeps_the_expiry_of_transactional_rows_to_the_second() {
    let (site, folder) = (Site::start(1).await, tempfile::tempdir().unwrap());
    let mut txn = site.txn.begin_optimistic().await.unwrap();
    txn.put("k/kept", "1").await.unwrap();
    txn.put_with_ttl("k/session", "1", Duration::from_secs(3_600)).await.unwrap();
    txn.commit().await.unwrap();
    let at_ms = site.expiry("k/session").await.expect("it expires").physical();
    for name in ["rows.csv", "rows.jsonl"] {
        let file = folder.path().join(name);
        site.json(&format!("export --txn {}", file.display())).await;
        site.delete_prefix("k/").await;
        site.json(&format!("import --txn {}", file.display())).await;
        let expected = Timestamp::new(at_ms.next_multiple_of(1_000), 0);
        assert_eq!(
            [site.expiry("k/kept").await, site.expiry("k/session").await],
            [None, Some(expected)]
        );
    }
    site.cluster.stop().await;
}
