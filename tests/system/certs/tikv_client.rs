//! The published `tikv-client`, as it is, with the certificates of `esker cert`.

use tikv_client::{Config, RawClient, TransactionClient};

use crate::common::certs::Certs;
use crate::common::process::MAX_WAIT;

fn config(certs: &Certs, name: &str) -> Config {
    let [ca, certificate, key] = certs.files(name);
    Config::default().with_security(ca, certificate, key).with_timeout(MAX_WAIT)
}

#[track_caller]
fn assert_denied<T: std::fmt::Debug>(outcome: tikv_client::Result<T>, name: &str) {
    let error = format!("{:?}", outcome.expect_err("the client has no such right"));
    assert!(error.contains(&format!("permission denied: {name} ")), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn it_reads_and_writes_within_its_rights() {
    let certs = Certs::new().await;
    certs.client("shop", &["--role", "client", "--prefix", "shop/"]).await;
    certs.client("reader", &["--role", "read-only"]).await;
    certs.client("spaced", &["--role", "client", "--keyspace", "DEFAULT"]).await;
    let cluster = certs.embedded(1).await;
    let members = vec![cluster.placement_address()];
    let raw = async |config| {
        RawClient::new_with_config(members.clone(), config).await.expect("it connects")
    };
    let (inside, outside) = ("shop/a".to_owned(), "bank/a".to_owned());

    let shop = raw(config(&certs, "shop")).await;
    shop.put(inside.clone(), "1").await.expect("the key is its own");
    let found = shop.scan("shop/".to_owned().."shop0".to_owned(), 10).await;
    assert_eq!(found.expect("the range is its own").len(), 1);
    assert_denied(shop.put(outside.clone(), "1").await, "shop");
    assert_denied(shop.get(outside.clone()).await, "shop");

    let reader = raw(config(&certs, "reader")).await;
    assert_eq!(reader.get(inside.clone()).await.expect("it may read"), Some(b"1".to_vec()));
    assert_denied(reader.delete(inside.clone()).await, "reader");

    let spaced = raw(config(&certs, "spaced").with_default_keyspace()).await;
    spaced.put(outside.clone(), "2").await.expect("the keyspace is its own");
    assert_eq!(spaced.get(inside.clone()).await.expect("the keyspace is its own"), None);
    assert_denied(raw(config(&certs, "spaced")).await.get(inside.clone()).await, "spaced");

    let inside = "shop/b".to_owned();
    let client = TransactionClient::new_with_config(members.clone(), config(&certs, "shop")).await;
    let client = client.expect("it connects");
    let mut writer = client.begin_pessimistic().await.expect("it gets a timestamp");
    writer.put(inside.clone(), "3").await.expect("the key is its own");
    writer.commit().await.expect("it commits");
    let mut snapshot = client.begin_optimistic().await.expect("it gets a timestamp");
    let (own, other) = (snapshot.get(inside).await, snapshot.get(outside).await);
    snapshot.rollback().await.expect("it has written nothing");
    assert_eq!(own.expect("the key is its own"), Some(b"3".to_vec()));
    assert_denied(other, "shop");

    assert!(RawClient::new(members.clone()).await.is_err(), "it connected without TLS");
    let other_certs = Certs::new().await;
    let mut foreign = config(&other_certs, "admin");
    foreign.ca_path = Some(certs.dir().join("ca.crt"));
    assert!(RawClient::new_with_config(members, foreign).await.is_err(), "a foreign CA is trusted");
    cluster.stop().await;
}
