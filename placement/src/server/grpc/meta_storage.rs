//! The gRPC service `meta_storagepb.MetaStorage`: PD's second interface to its etcd keys.
//!
//! Go clients look there for optional services when they start, and retry for seconds if the call fails.
//! Each call is translated to one of [`EtcdService`], so every member responds, with the same limits.

use esker_rpc::proto::etcdserverpb::{self as etcd, kv_server::Kv};
use esker_rpc::proto::meta_storagepb::meta_storage_server::MetaStorage;
use esker_rpc::proto::meta_storagepb::{
    GetRequest, GetResponse, PutRequest, PutResponse, RequestHeader, ResponseHeader,
};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::server::EtcdService;

impl EtcdService {
    fn check_cluster(&self, header: Option<RequestHeader>) -> Result<(), Status> {
        let asked = header.map(|header| header.cluster_id).filter(|id| *id != 0);
        match (asked, self.shared.cluster_id()) {
            (Some(_), None) => Err(Status::unavailable("the cluster's id is not known yet")),
            (Some(asked), Some(ours)) if asked != ours => Err(Status::failed_precondition(
                format!("the request is for cluster {asked}, but this is cluster {ours}"),
            )),
            _ => Ok(()),
        }
    }
}

fn response_header(header: etcd::ResponseHeader) -> ResponseHeader {
    ResponseHeader { cluster_id: header.cluster_id, revision: header.revision }
}

#[tonic::async_trait]
impl MetaStorage for EtcdService {
    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let (_, call, GetRequest { header, key, range_end, limit, revision }) =
            request.into_parts();
        self.check_cluster(header)?;
        let range = etcd::RangeRequest { key, range_end, limit, revision, ..Default::default() };
        let etcd::RangeResponse { header, kvs, more, count } =
            self.range(Request::from_parts(MetadataMap::new(), call, range)).await?.into_inner();
        Ok(Response::new(GetResponse { header: header.map(response_header), kvs, more, count }))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let PutRequest { header, key, value, lease } = request.into_inner();
        self.check_cluster(header)?;
        let put = Kv::put(self, Request::new(etcd::PutRequest { key, value, lease })).await?;
        Ok(Response::new(PutResponse { header: put.into_inner().header.map(response_header) }))
    }
}
