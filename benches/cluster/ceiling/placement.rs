//! As much of placement as Esker's client needs to find the ceiling's leaders.

use bytes::Bytes;
use esker_rpc::proto::pdpb::pd_server::Pd;
use esker_rpc::proto::{metapb, pdpb};
use tonic::{Response, Status};

/// The id of the cluster, and of its only member.
const ID: u64 = 1;

/// The stores lead the regions in turn. Ids count from 1.
pub struct Placement {
    pub addresses: Vec<String>,
    pub split_keys: Vec<Bytes>,
}

fn header() -> Option<pdpb::ResponseHeader> {
    Some(pdpb::ResponseHeader { cluster_id: ID, ..Default::default() })
}

#[tonic::async_trait]
impl Pd for Placement {
    async fn get_members(
        &self,
        _: tonic::Request<pdpb::GetMembersRequest>,
    ) -> Result<Response<pdpb::GetMembersResponse>, Status> {
        let client_urls = vec![format!("http://{}", self.addresses[0])];
        let member = pdpb::Member { member_id: ID, client_urls, ..Default::default() };
        Ok(Response::new(pdpb::GetMembersResponse {
            header: header(),
            members: vec![member.clone()],
            leader: Some(member),
            ..Default::default()
        }))
    }

    async fn get_region(
        &self,
        request: tonic::Request<pdpb::GetRegionRequest>,
    ) -> Result<Response<pdpb::GetRegionResponse>, Status> {
        let number = self.split_keys.partition_point(|key| *key <= request.get_ref().region_key);
        let (id, store_id) = (number as u64 + 1, (number % self.addresses.len()) as u64 + 1);
        let peer = metapb::Peer { id, store_id, ..Default::default() };
        let region = metapb::Region {
            id,
            start_key: self.split_keys[..number].last().cloned().unwrap_or_default(),
            end_key: self.split_keys.get(number).cloned().unwrap_or_default(),
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
            peers: vec![peer],
        };
        Ok(Response::new(pdpb::GetRegionResponse {
            header: header(),
            region: Some(region),
            leader: Some(peer),
            ..Default::default()
        }))
    }

    async fn get_store(
        &self,
        request: tonic::Request<pdpb::GetStoreRequest>,
    ) -> Result<Response<pdpb::GetStoreResponse>, Status> {
        let id = request.get_ref().store_id;
        let known = (1..).zip(&self.addresses).find(|(known, _)| *known == id);
        let (_, address) = known.ok_or_else(|| Status::not_found(format!("no store {id}")))?;
        let store = metapb::Store { id, address: address.clone(), ..Default::default() };
        Ok(Response::new(pdpb::GetStoreResponse {
            header: header(),
            store: Some(store),
            stats: None,
        }))
    }
}
