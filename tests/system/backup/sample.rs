//! The sample of format 1 in `components/backup/samples`, which every release must restore. Never change it.
//!
//! A new format gets a sample of its own: run the test of this release's backups with
//! `ESKER_BACKUP_SAMPLE` set to the new folder.

use esker::backup::{Progress, S3Options, list, verify};
use esker_client::kv::KeyTtl;
use tikv_client::{ColumnFamily, RawClient};

use super::*;
use crate::common::http::create_keyspace;

const CENTURY_SECONDS: u64 = 100 * 365 * 86_400;
const BINARY_KEY: &[u8] = b"\0\xffbinary";

async fn family(site: &Site, family: ColumnFamily) -> RawClient {
    RawClient::new(vec![site.address()]).await.expect("it connects").with_cf(family)
}

/// A full backup and an increment, with every section and every kind of record.
async fn write(location: &Location) {
    let source = Site::start(1).await;
    source.fill(numbered("k", 6, 1)).await;
    source.txn.put(BINARY_KEY, "").await.unwrap();
    // Two blocks.
    for key in ["large/1", "large/2"] {
        source.kv.put(key, "x".repeat(100_000)).await.unwrap();
    }
    source.kv.put_with_ttl("session", "open", CENTURY_SECONDS).await.unwrap();
    for (name, cf) in [("lock", ColumnFamily::Lock), ("write", ColumnFamily::Write)] {
        family(&source, cf).await.put("family".to_owned(), name.to_owned()).await.unwrap();
    }
    create_keyspace(source.address(), "shop").await;
    source.put_in("shop", "apple", "red").await;
    source.json("config set merge-below-mib 7").await;
    source.json("rule set hot --from k --to l --voters 1").await;
    source.back_up(location, true).await;

    source.txn.put("k0000", "second").await.unwrap();
    let moment = source.txn.delete("k0001").await.unwrap();
    source.txn.put("k0000", "third").await.unwrap();
    source.txn.put("moment", moment.0.to_string()).await.unwrap();
    source.destroy_range("k0003", "k0005").await;
    source.txn.put("k0004", "again").await.unwrap();
    source.kv.delete("k0000-raw").await.unwrap();
    source.kv.put("k0001-raw", "changed").await.unwrap();
    source.back_up(location, true).await;
}

/// The pairs under `k`, as `0=a 1=b`.
fn summary(pairs: &Pairs) -> String {
    let under = pairs.iter().filter(|(key, _)| key.starts_with(b"k"));
    let lines = under.map(|(key, value)| format!("{}={}", key[4] - b'0', value.escape_ascii()));
    lines.collect::<Vec<_>>().join(" ")
}

async fn check(location: &Location) {
    assert_eq!(verify(location, None, &Progress::new()).await.unwrap().backups.len(), 2);
    let target = Site::start(1).await;
    target.restore_at(location, None).await.unwrap();
    let (txn, raw) = (target.txn_pairs().await, target.raw_pairs().await);
    assert_eq!(summary(&txn), "0=third 2=2 4=again 5=5");
    assert_eq!(summary(&raw), "1=changed 2=2 3=3 4=4 5=5");
    assert!(txn[BINARY_KEY].is_empty() && raw[&b"large/2"[..]] == "x".repeat(100_000));
    assert!(matches!(target.kv.get_ttl("session").await.unwrap(), KeyTtl::Left(_)));
    for (name, cf) in [("lock", ColumnFamily::Lock), ("write", ColumnFamily::Write)] {
        let value = family(&target, cf).await.get("family".to_owned()).await.unwrap();
        assert_eq!(value.as_deref(), Some(name.as_bytes()));
    }
    assert_eq!(target.get_in("shop", "apple").await.as_deref(), Some("red"));
    assert_eq!(target.json("config show merge-below-mib").await[0]["value"], 7);
    assert!(target.json("rule list").await.to_string().contains("\"hot\""));

    let moment = std::str::from_utf8(&txn[&b"moment"[..]]).unwrap().parse().unwrap();
    let first = list(location).await.unwrap()[0].timestamp();
    for (at, expected) in
        [(Some(Timestamp(moment)), "0=second 2=2 3=3 4=4 5=5"), (first, "0=0 1=1 2=2 3=3 4=4 5=5")]
    {
        let target = Site::start(1).await;
        target.restore_at(location, at).await.unwrap();
        assert_eq!(summary(&target.txn_pairs().await), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_format_1_is_restored() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/components/backup/samples/format-1");
    check(&Location::open(folder, &S3Options::default()).expect("it is checked in")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_this_release_holds_what_the_sample_does() {
    let location = match std::env::var("ESKER_BACKUP_SAMPLE") {
        Ok(folder) => Location::create(&folder, &S3Options::default()).expect("it is made"),
        Err(_) => in_memory(),
    };
    write(&location).await;
    check(&location).await;
}
