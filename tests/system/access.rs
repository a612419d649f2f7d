//! Roles, tenants and the audit log, on real nodes with TLS.

mod audit;
mod functions;
mod matrix;
mod nodes;
mod readers;
mod tenants;

use std::fmt::Debug;

use axum::body::{Body, to_bytes};
use bytes::Bytes;
use esker_client::{KvClient, PlacementClient};
use esker_model::memcomparable;
use esker_rpc::members::forward_http;
use esker_rpc::proto::kvrpcpb::{Context, Mutation, PrewriteRequest};
use esker_rpc::proto::tikvpb::tikv_client::TikvClient;
use tonic::transport::Channel;

use crate::common::certs::{ADMIN, Certs};
use crate::common::operator::Operator;
use crate::common::process::MAX_WAIT;

/// A cluster of one node with TLS.
struct Secure {
    certs: Certs,
    cluster: esker::Cluster,
    admin: Operator,
}

impl Secure {
    /// Each client is its name, and the flags of its certificate.
    async fn start(clients: &[(&str, &str)]) -> Secure {
        let certs = certs_with(clients).await;
        let cluster = certs.embedded(1).await;
        let members = [cluster.placement_address().to_owned()];
        let admin = Operator::connect_with(certs.dialer(ADMIN), &members).await;
        admin.whole(1, MAX_WAIT).await;
        Secure { certs, cluster, admin }
    }

    fn address(&self) -> &str {
        self.cluster.placement_address()
    }

    async fn channel(&self, name: &str) -> Channel {
        self.certs.dialer(name).connect(self.address()).await.expect("a connection")
    }

    async fn store(&self, name: &str) -> TikvClient<Channel> {
        TikvClient::new(self.channel(name).await)
    }

    async fn placement(&self, name: &str) -> PlacementClient {
        self.certs.placement(name, &[self.address().to_owned()]).await
    }

    async fn kv(&self, name: &str) -> KvClient {
        KvClient::new(self.placement(name).await, [])
    }

    async fn now(&self) -> u64 {
        self.admin.placement().tso(1).await.expect("a timestamp").0
    }

    /// The context of a request for the region of a transactional key.
    async fn context(&self, key: &[u8]) -> Option<Context> {
        let found = self.admin.placement().calls().region_by_key(memcomparable::encode(key)).await;
        let region = found.expect("a lookup").expect("a region").region;
        let (region_id, region_epoch) = (region.id.0, Some(region.epoch.into()));
        Some(Context { region_id, region_epoch, ..Context::default() })
    }

    /// Has the admin lock keys of one region for the value `new`. The first is the primary.
    async fn prewrite(&self, start_version: u64, keys: &[&'static str], lock_ttl: u64) {
        let put = |key: &&'static str| Mutation {
            key: Bytes::from(*key),
            value: "new".into(),
            ..Mutation::default()
        };
        let request = PrewriteRequest {
            context: self.context(keys[0].as_bytes()).await,
            mutations: keys.iter().map(put).collect(),
            primary_lock: keys[0].into(),
            start_version,
            lock_ttl,
            ..PrewriteRequest::default()
        };
        let response = self.store(ADMIN).await.kv_prewrite(request).await.expect("a response");
        let response = response.into_inner();
        assert!(response.errors.is_empty() && response.region_error.is_none(), "{response:?}");
    }

    /// The keys that are locked, in the first region.
    async fn locked_keys(&self) -> Vec<Bytes> {
        let request = esker_rpc::proto::kvrpcpb::ScanLockRequest {
            context: self.context(b"a").await,
            max_version: self.now().await,
            ..Default::default()
        };
        let found = self.store(ADMIN).await.kv_scan_lock(request).await.expect("a response");
        found.into_inner().locks.into_iter().map(|lock| lock.key).collect()
    }

    async fn create_keyspace(&self, name: &str) {
        let body = format!(r#"{{"name":"{name}"}}"#);
        let made =
            http(&self.certs, ADMIN, self.address(), "POST /pd/api/v2/keyspaces", &body).await;
        assert_eq!(made.0, 200, "{made:?}");
    }
}

async fn certs_with(clients: &[(&str, &str)]) -> Certs {
    let certs = Certs::new().await;
    for (name, flags) in clients {
        certs.client(name, &flags.split(' ').collect::<Vec<_>>()).await;
    }
    certs
}

/// The status and body of the response to `line`, such as `GET /status`.
async fn http(certs: &Certs, name: &str, address: &str, line: &str, body: &str) -> (u16, String) {
    let (method, path) = line.split_once(' ').expect("a method and a path");
    let request = axum::http::Request::builder().method(method).uri(path);
    let request = request.body(Body::from(body.to_owned())).expect("a request");
    let response = forward_http(&certs.dialer(name), address, request, MAX_WAIT).await;
    let (head, body) = response.expect("a response").into_parts();
    let body = to_bytes(body, usize::MAX).await.expect("a body");
    (head.status.as_u16(), String::from_utf8_lossy(&body).into_owned())
}

#[track_caller]
fn assert_denied<T: Debug, E: Debug>(outcome: Result<T, E>) {
    let is_denied =
        matches!(&outcome, Err(error) if format!("{error:?}").contains("permission denied"));
    assert!(is_denied, "{outcome:?}");
}
