//! A function reads with the rights of its caller.

use esker::{TxnClient, prefix};

use super::{Secure, assert_denied};
use crate::common::certs::ADMIN;

#[tokio::test(flavor = "multi_thread")]
async fn a_count_stays_within_the_rights_of_its_certificate() {
    let tenant = ("tenant", "--role read-only --prefix m/");
    let secure = Secure::start(&[tenant, ("monitor", "--role monitor")]).await;
    let admin = TxnClient::new(secure.kv(ADMIN).await);
    for key in ["a", "m/1", "m/2", "z"] {
        admin.put(key, "v").await.expect("a commit");
    }
    // The tenant may not write, so the store resolves the locks of this dead client for it.
    secure.prewrite(secure.now().await, &["m/3", "m/4"], 1).await;
    let now = admin.timestamp().await.expect("a timestamp");

    let tenant = TxnClient::new(secure.kv("tenant").await).snapshot(now);
    assert_eq!(tenant.count(prefix("m/")).await.expect("its own keys"), 2);
    assert_denied(tenant.count(..).await);
    assert_denied(tenant.count("m/"..).await);
    assert_denied(tenant.call("any", "a".."m/2", "").next().await);
    assert_denied(TxnClient::new(secure.kv("monitor").await).snapshot(now).count(..).await);
    secure.cluster.stop().await;
}
