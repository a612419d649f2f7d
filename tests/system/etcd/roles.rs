//! Roles and prefixes, at a member that forwards and at the leader.

use super::*;
use crate::common::certs::{ADMIN, Certs};

fn assert_denied<T: std::fmt::Debug>(result: Result<T, Status>) {
    let status = result.unwrap_err();
    assert_eq!(
        (status.code(), status.message()),
        (Code::PermissionDenied, "etcdserver: permission denied")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_caller_has_the_same_rights_at_every_member() {
    let certs = Certs::new().await;
    certs.client("tenant", &["--role", "client", "--prefix", "a/"]).await;
    certs.client("reader", &["--role", "read-only"]).await;
    let cluster = Cluster::of(Nodes::new(3, 3).with_certs(&certs)).await;
    for address in cluster.nodes.addresses() {
        let connect = async |name: &str| Etcd(certs.dialer(name).connect(&address).await.unwrap());
        let (admin, tenant, reader) =
            (connect(ADMIN).await, connect("tenant").await, connect("reader").await);
        let foreign = admin.grant(60).await.unwrap();
        admin.put("b/key", "secret", foreign).await.unwrap();
        tenant.put("a/key", "own", tenant.grant(60).await.unwrap()).await.unwrap();
        assert_eq!(tenant.values(range("a/", "a0")).await.unwrap(), ["own"]);
        assert_eq!(reader.values(range("a", "c")).await.unwrap(), ["own", "secret"]);
        assert!(tenant.values(range(SAFE_POINT, "")).await.is_ok());

        assert_denied(reader.put("a/key", "", 0).await);
        assert_denied(reader.grant(60).await);
        assert_denied(tenant.put("b/key", "", 0).await);
        assert_denied(tenant.put("a/key", "", foreign).await);
        assert_denied(tenant.values(range("a/", "\0")).await);
        assert_denied(tenant.leases().lease_revoke(LeaseRevokeRequest { id: foreign }).await);
        assert_denied(
            tenant.kv().compact(CompactionRequest { revision: 2, physical: false }).await,
        );
        assert_eq!(
            tenant.put(SAFE_POINT, "1", 0).await.unwrap_err().code(),
            Code::PermissionDenied
        );
        assert!(!tenant.watch(range("a/", "a0"), 0).await.1.canceled);
        assert!(
            tenant.watch(range("a/", "c"), 0).await.1.cancel_reason.contains("permission denied")
        );
    }
}
