//! The `Admin` service of a store. Operators inspect a region, compare its replicas, split it, or
//! transfer its leadership, and drive unsafe recovery on the survivors when other stores are
//! permanently lost.

use std::path::PathBuf;
use std::sync::Arc;

use esker_model::{Epoch, LogIndex, PeerId, Region, RegionId, StoreId};
use esker_raft::ProgressState;
use esker_raftstore::{Admin as RegionAdmin, RegionStatus, ReplicaRole, RequestError};
use esker_rpc::convert;
use esker_rpc::proto::esker::admin_server::Admin;
use esker_rpc::proto::esker::{
    CheckRegionRequest, CheckRegionResponse, CheckedReplica, CreateRegionRequest,
    CreateRegionResponse, Finding, LogTermRequest, LogTermResponse, PeerProgress,
    RecoverRegionRequest, RecoverRegionResponse, RegionChecksum, RegionDetailRequest,
    RegionDetailResponse, RemoveWitnessesRequest, RemoveWitnessesResponse, Replica,
    ReplicasRequest, ReplicasResponse, Role, SplitRegionRequest, SplitRegionResponse,
    StoreDetailRequest, StoreDetailResponse, TransferLeaderRequest, TransferLeaderResponse,
};
use esker_rpc::proto::metapb::{RegionEpoch, Store};
use esker_storage::{Storage, StorageError};
use tonic::{Request, Response, Status};

use super::http::disk_space;
use super::store_slot::{StoreSlot, not_open};

/// The most replicas in one response.
const MAX_REPLICAS_PER_RESPONSE: usize = 1_024;

/// Serves the `Admin` service of a node.
pub struct AdminService {
    pub store: Arc<StoreSlot>,
    pub directory: PathBuf,
}

impl AdminService {
    fn open(&self) -> Result<Arc<Storage>, Status> {
        self.store.get().ok_or_else(not_open)
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderResponse>, Status> {
        let request = request.into_inner();
        let service = self.open()?;
        let region = RegionId(request.region_id);
        let transfer = async {
            let status = service.store().status(region).await?;
            let to = StoreId(request.to_store);
            let target = *status.region.peer_on(to).ok_or_else(|| RequestError::Transfer {
                region,
                reason: format!("it has no replica on store {to}"),
            })?;
            let already = status.role == ReplicaRole::Leader && status.peer.id == target.id;
            if !already {
                let epoch = requested_epoch(region, request.region_epoch, &status.region)?;
                let admin = RegionAdmin::TransferLeader(Some(target.id));
                service.store().admin(region, epoch, admin).await?;
            }
            Ok::<_, RequestError>(target)
        };
        Ok(Response::new(match transfer.await {
            Ok(target) => {
                TransferLeaderResponse { target: Some(target.into()), region_error: None }
            }
            Err(error) => {
                TransferLeaderResponse { region_error: Some(error.to_proto().into()), target: None }
            }
        }))
    }

    async fn split_region(
        &self,
        request: Request<SplitRegionRequest>,
    ) -> Result<Response<SplitRegionResponse>, Status> {
        let request = request.into_inner();
        let service = self.open()?;
        Ok(Response::new(match split(&service, request).await {
            Ok(regions) => SplitRegionResponse {
                regions: regions.iter().map(Into::into).collect(),
                region_error: None,
            },
            Err(error) => SplitRegionResponse {
                region_error: Some(service.region_error(error).into()),
                regions: Vec::new(),
            },
        }))
    }

    async fn region_detail(
        &self,
        request: Request<RegionDetailRequest>,
    ) -> Result<Response<RegionDetailResponse>, Status> {
        let request = request.into_inner();
        let service = self.open()?;
        let detail = detail(&service, &request).await;
        Ok(Response::new(detail.unwrap_or_else(|error| RegionDetailResponse {
            region_error: Some(service.region_error(error).into()),
            ..Default::default()
        })))
    }

    async fn check_region(
        &self,
        request: Request<CheckRegionRequest>,
    ) -> Result<Response<CheckRegionResponse>, Status> {
        let service = self.open()?;
        let region = RegionId(request.into_inner().region_id);
        let checked = service.store().check_region(region).await;
        Ok(Response::new(match checked {
            Ok(found) => CheckRegionResponse {
                region_error: None,
                index: found.index.0,
                replicas: found.replicas.into_iter().map(checked_replica).collect(),
            },
            Err(error) => CheckRegionResponse {
                region_error: Some(error.to_proto().into()),
                ..CheckRegionResponse::default()
            },
        }))
    }

    async fn store_detail(
        &self,
        _: Request<StoreDetailRequest>,
    ) -> Result<Response<StoreDetailResponse>, Status> {
        let service = self.open()?;
        let store = service.store();
        let space = disk_space(&self.directory);
        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        Ok(Response::new(StoreDetailResponse {
            store: Some(Store { id: store.store_id().0, ..Store::default() }),
            cluster_id: service.cluster_id(),
            region_count: count(store.delegates().count()),
            leader_count: count(store.leases()),
            capacity: space.total,
            available: space.available,
            used_size: store.engine().statistics().map_or(0, |engine| engine.sst_bytes),
            resting_count: count(store.quiesce_counts().quiescent()),
            woken_total: store.quiesce_counts().woken(),
        }))
    }

    async fn replicas(
        &self,
        request: Request<ReplicasRequest>,
    ) -> Result<Response<ReplicasResponse>, Status> {
        let after = RegionId(request.into_inner().after_region);
        let service = self.open()?;
        let store = service.store();
        let mut regions: Vec<RegionId> =
            store.delegates().descriptors().iter().map(|region| region.id).collect();
        regions.retain(|region| *region > after);
        regions.sort_unstable();
        let is_last = regions.len() <= MAX_REPLICAS_PER_RESPONSE;
        regions.truncate(MAX_REPLICAS_PER_RESPONSE);
        let next_after = regions.last().filter(|_| !is_last).map_or(0, |last| last.0);
        let mut statuses = Vec::with_capacity(regions.len());
        for region in regions {
            match store.status(region).await {
                Ok(status) => statuses.push(status),
                // The replica has been removed in the meantime.
                Err(RequestError::RegionNotFound(_)) => {}
                // Fail instead of skipping it, because the caller would treat a missing replica as
                // lost.
                Err(error) => return Err(Status::unavailable(error.to_string())),
            }
        }
        let store = store.clone();
        let replica = move |status: RegionStatus| {
            // The log's end matters only if the region has no leader. A recovery that relies on an
            // unreadable log gets the error then.
            let end = store.log_end(&status).unwrap_or_default();
            Replica {
                region: Some((&status.region).into()),
                last_term: end.term.0,
                last_index: end.index.0,
                first_index: status.first.0,
                truncated_term: store.truncated_term(status.region.id).unwrap_or_default().0,
                applied_index: store.last_effective_index(&status).unwrap_or(status.applied).0,
            }
        };
        // Reading the ends of the logs needs the disk, so it runs on a blocking thread.
        let read = move || statuses.into_iter().map(replica).collect::<Vec<_>>();
        let replicas = service.read_disk(read).await;
        let replicas = replicas.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(ReplicasResponse { replicas, next_after }))
    }

    async fn log_term(
        &self,
        request: Request<LogTermRequest>,
    ) -> Result<Response<LogTermResponse>, Status> {
        let LogTermRequest { region_id, index } = request.into_inner();
        let service = self.open()?;
        let store = service.store().clone();
        let read = service.read_disk(move || store.log_term(RegionId(region_id), LogIndex(index)));
        let found = read.await.map_err(|error| Status::internal(error.to_string()))?;
        let found = found.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(LogTermResponse { term: found.unwrap_or_default().0 }))
    }

    async fn recover_region(
        &self,
        request: Request<RecoverRegionRequest>,
    ) -> Result<Response<RecoverRegionResponse>, Status> {
        let RecoverRegionRequest { region_id, survivors, living_stores } = request.into_inner();
        let service = self.open()?;
        if let Err(refusal) = service.record_recovery().await {
            return Ok(Response::new(RecoverRegionResponse { refusal, region: None }));
        }
        let store = service.store().clone();
        let survivors: Vec<StoreId> = survivors.into_iter().map(StoreId).collect();
        let living: Vec<StoreId> = living_stores.into_iter().map(StoreId).collect();
        // The recovery continues if the caller disconnects.
        let work = tokio::spawn(metrics::scoped(async move {
            store.recover_region(RegionId(region_id), &survivors, &living, &[]).await
        }));
        let recovered = work.await.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(match recovered {
            Ok(region) => {
                RecoverRegionResponse { region: Some((&region).into()), refusal: String::new() }
            }
            Err(error) => RecoverRegionResponse { refusal: error.to_string(), region: None },
        }))
    }

    async fn remove_witnesses(
        &self,
        request: Request<RemoveWitnessesRequest>,
    ) -> Result<Response<RemoveWitnessesResponse>, Status> {
        let regions = request.into_inner().region_ids;
        let regions: Vec<RegionId> = regions.into_iter().map(RegionId).collect();
        let service = self.open()?;
        let removed = service.store().remove_witnesses(&regions).await;
        removed.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(RemoveWitnessesResponse {}))
    }

    async fn create_region(
        &self,
        request: Request<CreateRegionRequest>,
    ) -> Result<Response<CreateRegionResponse>, Status> {
        let CreateRegionRequest { region, spare_id } = request.into_inner();
        let service = self.open()?;
        let region =
            convert::region(region).map_err(|error| Status::invalid_argument(error.to_string()))?;
        if let Err(refusal) = service.record_recovery().await {
            return Ok(Response::new(CreateRegionResponse { refusal }));
        }
        let created = service.store().create_region(&region, PeerId(spare_id)).await;
        let refusal = created.err().map_or_else(String::new, |error| error.to_string());
        Ok(Response::new(CreateRegionResponse { refusal }))
    }
}

/// The epoch in an operator's request. If the request names none, the present epoch.
fn requested_epoch(
    region: RegionId,
    requested: Option<RegionEpoch>,
    present: &Region,
) -> Result<Epoch, RequestError> {
    match requested {
        None => Ok(present.epoch),
        Some(requested) => convert::epoch(Some(requested))
            .map_err(|error| RequestError::Malformed { region, reason: error.to_string() }),
    }
}

fn checked_replica(replica: esker_raftstore::CheckedReplica) -> CheckedReplica {
    let finding = match replica.finding {
        esker_raftstore::Finding::Same => Finding::Same,
        esker_raftstore::Finding::Missing => Finding::Missing,
        esker_raftstore::Finding::Differs => Finding::Differs,
        esker_raftstore::Finding::Corrupt => Finding::Damaged,
    };
    CheckedReplica {
        peer: Some(replica.peer.into()),
        finding: finding.into(),
        checksum: replica.checksum.map(Into::into),
    }
}

fn state_name(state: ProgressState) -> &'static str {
    match state {
        ProgressState::Probe => "probe",
        ProgressState::Replicate => "replicate",
        ProgressState::Snapshot => "snapshot",
    }
}

async fn split(
    service: &Storage,
    request: SplitRegionRequest,
) -> Result<Vec<Region>, StorageError> {
    let region = RegionId(request.region_id);
    let store = service.store();
    let status = store.status(region).await?;
    let epoch = requested_epoch(region, request.region_epoch, &status.region)?;
    let keys = if request.keys.is_empty() {
        let (handle, known) = (store.clone(), status.region.clone());
        let parts = request.parts;
        let find_keys = move || {
            Ok(esker_storage::split::split_keys(
                &handle,
                &known,
                handle.middle_keys(&known, parts)?,
            ))
        };
        service.scan_region(region, find_keys).await?
    } else {
        esker_storage::split::check_key_mode(store, &status.region, &request.keys)?;
        request.keys
    };
    service.split_at(region, epoch, keys).await
}

async fn detail(
    service: &Storage,
    request: &RegionDetailRequest,
) -> Result<RegionDetailResponse, StorageError> {
    let id = RegionId(request.region_id);
    let store = service.store();
    let status = store.status(id).await?;
    let role = match status.role {
        ReplicaRole::Leader => Role::Leader,
        ReplicaRole::Candidate => Role::Candidate,
        ReplicaRole::Learner => Role::Learner,
        ReplicaRole::Follower => Role::Follower,
    };
    let size = store.approximate_size(&status.region)?;
    let checksum =
        if request.with_checksum { Some(checksum(service, &status.region).await?) } else { None };
    let leader = status.leader.and_then(|leader| status.region.peer(leader).map(Into::into));
    let progress = status
        .progress
        .iter()
        .filter_map(|progress| {
            let snapshot = progress.snapshot.unwrap_or_default();
            Some(PeerProgress {
                peer: Some(status.region.peer(progress.peer)?.into()),
                match_index: progress.matched.0,
                next_index: progress.next.0,
                state: state_name(progress.state).to_owned(),
                recently_active: progress.recently_active,
                snapshot_sent: snapshot.sent,
                snapshot_total: snapshot.total,
            })
        })
        .collect();
    Ok(RegionDetailResponse {
        role: role.into(),
        term: status.term.0,
        leader,
        first_index: status.first.0,
        last_index: status.last.0,
        commit_index: status.commit.0,
        applied_index: status.applied.0,
        progress,
        approximate_size: size,
        checksum,
        region: Some(status.region.into()),
        ..Default::default()
    })
}

/// The checksum of a replica's data, and the applied index at which it was computed.
async fn checksum(service: &Storage, region: &Region) -> Result<RegionChecksum, StorageError> {
    let (handle, known) = (service.store().clone(), region.clone());
    let sum = service.scan_region(region.id, move || Ok(handle.checksum(&known)?)).await?;
    Ok(sum.into())
}
