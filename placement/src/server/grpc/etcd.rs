//! The gRPC services `etcdserverpb.KV` and `etcdserverpb.Cluster`, as far as TiKV's Go clients need
//! them. [`crate::etcd`] states the guarantees.
//!
//! etcd's clients ask any member, and never look for the leader. So a follower forwards a call to
//! the leader, at most once. Every read is linearizable.

use std::error::Error as _;
use std::future::Future;
use std::sync::Arc;

use bytes::Bytes;
use esker_rpc::auth::{Access, Need};
use esker_rpc::channel::describe;
use esker_rpc::proto::etcdserverpb as wire;
use esker_rpc::proto::etcdserverpb::cluster_client::ClusterClient;
use esker_rpc::proto::etcdserverpb::cluster_server::Cluster;
use esker_rpc::proto::etcdserverpb::kv_client::KvClient;
use esker_rpc::proto::etcdserverpb::kv_server::Kv;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::forwarding::leader_unavailable;
use super::pd;
use crate::etcd::PutError;
use crate::leader::LeaderState;
use crate::server::{FORWARD_TIMEOUT, FORWARDED_HEADER, Refusal, Shared, gc};
use crate::state::Fact;

/// etcd's clients know these refusals by their texts.
const NO_KEY: &str = "etcdserver: key is not provided";
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const FUTURE: &str = "etcdserver: mvcc: required revision is a future revision";

/// The etcd services of one placement member.
pub struct EtcdService {
    pub(in crate::server) shared: Arc<Shared>,
}

impl EtcdService {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self { shared }
    }

    /// Serves a call with `here` if this member leads, and otherwise forwards it to the leader with
    /// `there`.
    async fn on_leader<Q, R, H, T>(
        &self,
        request: Request<Q>,
        here: impl FnOnce(Arc<LeaderState>, Q) -> H + Send,
        there: impl FnOnce(Channel, Request<Q>) -> T + Send,
    ) -> Result<Response<R>, Status>
    where
        Q: Send,
        R: Send,
        H: Future<Output = Result<R, Status>> + Send,
        T: Future<Output = Result<Response<R>, Status>> + Send,
    {
        let shared = &*self.shared;
        let was_passed_on = request.metadata().contains_key(FORWARDED_HEADER);
        let request = request.into_inner();
        let Some(leader) = shared.other_leader() else {
            return pd::on_leader(shared, |leader_state| here(leader_state, request))
                .await?
                .map(Response::new);
        };
        if was_passed_on {
            // The members do not agree yet on which of them leads.
            return Err(shared.not_leader());
        }
        let silent = |why: String| leader_unavailable(&leader, why);
        let channel = shared.channel_to(&leader)?;
        let mut forwarded = Request::new(request);
        forwarded.metadata_mut().insert(FORWARDED_HEADER, MetadataValue::from_static("1"));
        // The response's metadata is dropped, because it describes the connection between the
        // members.
        match tokio::time::timeout(FORWARD_TIMEOUT, there(channel, forwarded)).await {
            Ok(Ok(response)) => Ok(Response::new(response.into_inner())),
            // The connection has failed. Clients repeat a read only after `UNAVAILABLE`.
            Ok(Err(status)) if status.source().is_some() => Err(silent(describe(&status))),
            Ok(Err(status)) => Err(Status::new(status.code(), status.message())),
            Err(_) => Err(silent(format!("nothing within {FORWARD_TIMEOUT:?}"))),
        }
    }

    fn header(&self, leader_state: &LeaderState, revision: i64) -> Option<wire::ResponseHeader> {
        let (cluster_id, member_id) = (leader_state.cluster_id, self.shared.state.me().0);
        Some(wire::ResponseHeader { cluster_id, member_id, revision, raft_term: leader_state.term })
    }

    async fn read(
        &self,
        leader_state: Arc<LeaderState>,
        request: wire::RangeRequest,
    ) -> Result<wire::RangeResponse, Status> {
        if request.key.is_empty() {
            return Err(Status::invalid_argument(NO_KEY));
        }
        let pairs = leader_state.etcd.lock().await;
        let revision = pairs.revision();
        // Zero and less mean the latest.
        if request.revision > 0 && request.revision != revision {
            let why = if request.revision < revision { COMPACTED } else { FUTURE };
            return Err(Status::out_of_range(why));
        }
        let found = || pairs.range(&request.key, &request.range_end);
        let limit = match usize::try_from(request.limit) {
            _ if request.count_only => 0,
            Ok(limit @ 1..) => limit,
            _ => usize::MAX,
        };
        let mut kvs: Vec<_> = found().take(limit).cloned().collect();
        if request.keys_only {
            kvs.iter_mut().for_each(|pair| pair.value = Bytes::new());
        }
        let count = found().count();
        Ok(wire::RangeResponse {
            header: self.header(&leader_state, revision),
            more: !request.count_only && kvs.len() < count,
            count: i64::try_from(count).unwrap_or(i64::MAX),
            kvs,
        })
    }

    async fn write(
        &self,
        leader_state: Arc<LeaderState>,
        request: wire::PutRequest,
    ) -> Result<wire::PutResponse, Status> {
        if request.lease != 0 {
            return Err(Status::unimplemented("placement has no leases: put the key without one"));
        }
        match gc::check_etcd_pair(&leader_state, &request.key, &request.value).await {
            Ok(()) => {}
            Err(Refusal::Header(error)) => return Err(Status::invalid_argument(error.message)),
            Err(Refusal::Status(status)) => return Err(status),
        }
        let pairs = leader_state.lock_etcd().await;
        let pair = pairs.plan(&request.key, &request.value).map_err(|refused| match refused {
            PutError::Key { size: 0 } => Status::invalid_argument(NO_KEY),
            PutError::Full => Status::resource_exhausted(refused.to_string()),
            _ => Status::invalid_argument(refused.to_string()),
        })?;
        let header = self.header(&leader_state, pair.mod_revision);
        let writes = vec![Fact::EtcdPair(pair.clone())];
        let done = pairs.commit(writes, |_, pairs| pairs.apply(pair)).await;
        done.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(wire::PutResponse { header })
    }

    /// Lists the members. Clients use the URL of every named member that is not a learner as an
    /// endpoint. Every member responds, even one without a vote, so none is listed as a learner.
    fn members(&self, header: Option<wire::ResponseHeader>) -> wire::MemberListResponse {
        let members = self.shared.state.members();
        let members =
            members.iter().map(|member| pd::member_message("http", member)).map(|member| {
                wire::Member {
                    id: member.member_id,
                    name: member.name,
                    peer_ur_ls: member.peer_urls,
                    client_ur_ls: member.client_urls,
                    is_learner: false,
                }
            });
        wire::MemberListResponse { header, members: members.collect() }
    }
}

#[tonic::async_trait]
impl Kv for EtcdService {
    async fn range(
        &self,
        request: Request<wire::RangeRequest>,
    ) -> Result<Response<wire::RangeResponse>, Status> {
        let there = |leader: Channel, request: Request<wire::RangeRequest>| async move {
            KvClient::new(leader).range(request).await
        };
        let is_tenant = Access::of(request.extensions()).keys().is_some();
        let here = |leader_state, request| self.read(leader_state, request);
        let mut response = self.on_leader(request, here, there).await?;
        if is_tenant {
            // Go clients read the safe point, under a prefix if they have a keyspace.
            let found = response.get_mut();
            found.kvs.retain(|pair| pair.key.ends_with(gc::ETCD_SAFE_POINT));
            (found.count, found.more) = (found.kvs.len() as i64, false);
        }
        Ok(response)
    }

    async fn put(
        &self,
        request: Request<wire::PutRequest>,
    ) -> Result<Response<wire::PutResponse>, Status> {
        let there = |leader: Channel, request: Request<wire::PutRequest>| async move {
            KvClient::new(leader).put(request).await
        };
        Access::of(request.extensions())
            .check_named(Need::SafePoint, "Put of a key in placement")?;
        self.on_leader(request, |leader_state, request| self.write(leader_state, request), there)
            .await
    }

    async fn txn(
        &self,
        _: Request<wire::TxnRequest>,
    ) -> Result<Response<wire::TxnResponse>, Status> {
        Err(Status::unimplemented("placement has none of etcd's transactions: use Range and Put"))
    }
}

#[tonic::async_trait]
impl Cluster for EtcdService {
    async fn member_list(
        &self,
        request: Request<wire::MemberListRequest>,
    ) -> Result<Response<wire::MemberListResponse>, Status> {
        let there = |leader: Channel, request: Request<wire::MemberListRequest>| async move {
            ClusterClient::new(leader).member_list(request).await
        };
        let scheme = format!("{}://", esker_rpc::server::scheme(request.extensions()));
        let here = |leader_state: Arc<LeaderState>, _| async move {
            let revision = leader_state.etcd.lock().await.revision();
            Ok(self.members(self.header(&leader_state, revision)))
        };
        let is_serializable = !request.get_ref().linearizable;
        let listed = self.on_leader(request, here, there).await;
        // Operators need the member list most during an outage, so it is also served without a
        // leader.
        let mut response = match (listed, self.shared.cluster_id()) {
            (Err(status), Some(cluster_id))
                if is_serializable && status.code() == Code::Unavailable =>
            {
                let member_id = self.shared.state.me().0;
                let header = wire::ResponseHeader { cluster_id, member_id, ..Default::default() };
                Response::new(self.members(Some(header)))
            }
            (listed, _) => listed?,
        };
        // The leader does not know the scheme by which the caller connected, so the URLs are set
        // here.
        for member in &mut response.get_mut().members {
            for url in member.peer_ur_ls.iter_mut().chain(&mut member.client_ur_ls) {
                *url = url.replacen("http://", &scheme, 1);
            }
        }
        Ok(response)
    }
}
