//! The unary calls of placement, one method each. Model types flow in and out, and a malformed
//! response is an error.

use std::ops::Range;

use bytes::Bytes;
use esker_model::{
    DownPeer, KeyRange, NewRegion, Peer, PeerId, Region, RegionId, ReplicaChanges, StoreId,
    Timestamp,
};
use esker_rpc::convert::{down_peers, end_key, optional_peer};
use esker_rpc::proto::esker::placement_admin_client::PlacementAdminClient;
use esker_rpc::proto::esker::scheduling_request::Change;
use esker_rpc::proto::esker::{
    self as wire, CancelOperatorRequest, CancelOperatorResponse, ChangeReplicasRequest,
    ChangeReplicasResponse, MapFaultsRequest, MapFaultsResponse, MergeProgressRequest,
    MergeProgressResponse, MergeRegionRequest, MergeRegionResponse, OperatorsRequest,
    OperatorsResponse, PlanScatterRequest, PlanScatterResponse, RemoveStoresRequest,
    RemoveStoresResponse, SchedulingRequest, SchedulingResponse, StoreState, StoreStatesRequest,
    StoreStatesResponse,
};
use esker_rpc::proto::keyspacepb::keyspace_client::KeyspaceClient;
use esker_rpc::proto::keyspacepb::{
    CreateKeyspaceRequest, CreateKeyspaceResponse, GetAllKeyspacesRequest, GetAllKeyspacesResponse,
    KeyspaceMeta, LoadKeyspaceRequest, LoadKeyspaceResponse,
};
use esker_rpc::proto::metapb::{self, Store};
use esker_rpc::proto::pdpb::pd_client::PdClient;
use esker_rpc::proto::pdpb::{self, *};
use esker_rpc::server::MAX_MESSAGE_BYTES;
use tokio::time::{Instant, timeout_at};

use super::{CALL_DEADLINE, HasHeader, PlacementCalls, PlacementClient};
use crate::error::ClientError;

/// A region as its leader reported it last. A leader reports at once when the region changes, and
/// otherwise every 10 seconds, or every 5 minutes if nobody uses the region.
#[derive(Clone, Debug, PartialEq)]
pub struct RegionInfo {
    /// Its range, epoch and peers.
    pub region: Region,
    /// The peer that leads, where placement knows it.
    pub leader: Option<Peer>,
    /// The peers that the leader has not heard from for more than 10 seconds.
    pub down: Vec<DownPeer>,
    /// The peers that still have to catch up with the leader's log.
    pub pending: Vec<PeerId>,
}

macro_rules! impl_has_header {
    ($($response:ty),* $(,)?) => {
        $(impl HasHeader for $response {
            fn header(&self) -> Option<&ResponseHeader> {
                self.header.as_ref()
            }
        })*
    };
}

impl_has_header!(
    AllocIdResponse,
    AskBatchSplitResponse,
    BootstrapResponse,
    CancelOperatorResponse,
    ChangeReplicasResponse,
    CreateKeyspaceResponse,
    GetAllKeyspacesResponse,
    GetAllStoresResponse,
    GetGcSafePointResponse,
    GetMembersResponse,
    GetRegionResponse,
    GetStoreResponse,
    IsBootstrappedResponse,
    LoadKeyspaceResponse,
    MapFaultsResponse,
    MergeProgressResponse,
    MergeRegionResponse,
    OperatorsResponse,
    PlanScatterResponse,
    PutStoreResponse,
    RemoveStoresResponse,
    ReportBatchSplitResponse,
    ScanRegionsResponse,
    SchedulingResponse,
    StoreHeartbeatResponse,
    StoreStatesResponse,
    UpdateGcSafePointResponse,
);

/// Makes one call on the leader. Each attempt gets a fresh request with clones of the fields.
macro_rules! call {
    ($client:expr, $service:ident :: $method:ident, $request:ident { $($field:ident : $value:expr),* $(,)? }) => {
        $client.shared.call(stringify!($method), |route, header| {
            #[allow(clippy::needless_update, reason = "only some requests have further fields")]
            let request =
                $request { header: Some(header), $($field: $value.clone(),)* ..Default::default() };
            let request = route.request(request);
            async move {
                $service::new(route.channel)
                    .max_decoding_message_size(MAX_MESSAGE_BYTES)
                    .$method(request)
                    .await
            }
        })
    };
}

/// Replaces the version that TiKV's clients are told with the store's Esker release.
fn with_own_version(store: Store) -> Store {
    Store { version: esker_rpc::version::own(&store.version).to_owned(), ..store }
}

// These modules are declared here because they use the macros above.
mod backup;
mod gc;
mod ownership;
mod stores;
mod time;
mod version;

pub use gc::GcStatus;
pub use time::ClusterClock;
pub use version::ClusterVersionStatus;
pub(super) use version::KnownVersion;

impl PlacementClient {
    /// Allocates `count` consecutive ids, from 1 to 65,536, that no other caller gets. Regions,
    /// stores and peers take their ids from the same sequence, and a program may use it too. A
    /// retry may leave ids unused.
    pub async fn alloc_id(&self, count: u32) -> Result<Range<u64>, ClientError> {
        let count = count.max(1);
        let response =
            call!(self.calls, PdClient::alloc_id, AllocIdRequest { count: count }).await?;
        let end = response.id + 1;
        let first = end.checked_sub(u64::from(count)).filter(|first| *first > 0);
        let problem = "ids from before the first";
        let start = first.ok_or_else(|| ClientError::malformed("alloc_id", problem))?;
        Ok(start..end)
    }

    /// Allocates `count` consecutive timestamps and returns the last. They are newer than every
    /// timestamp issued before this call. Concurrent callers share a request. `count` is clamped to
    /// the range from 1 to [`MAX_TIMESTAMPS_PER_REQUEST`](super::MAX_TIMESTAMPS_PER_REQUEST).
    pub async fn tso(&self, count: u32) -> Result<Timestamp, ClientError> {
        let (cluster, count) =
            (self.cluster_id(), count.clamp(1, super::MAX_TIMESTAMPS_PER_REQUEST));
        for member in self.local.iter() {
            if let Some(last) = member.timestamps(cluster, count).await {
                // Yield now and then, so that a loop of these calls does not keep its thread
                // forever.
                tokio::task::coop::consume_budget().await;
                return Ok(last);
            }
        }
        self.calls.shared.timestamps.get(count).await
    }
}

impl PlacementCalls {
    /// All members and the one that leads. [`AdminClient::members`](crate::AdminClient::members)
    /// also asks each for its state.
    pub async fn get_members(&self) -> Result<GetMembersResponse, ClientError> {
        let (deadline, asked) = (Instant::now() + CALL_DEADLINE, self.shared.leader.current());
        let members = call!(self, PdClient::get_members, GetMembersRequest {}).await?;
        // A deposed leader responds too, but may not have applied the last change of members.
        let from_leader = async {
            if !self.shared.leader.redirect(&asked, members.leader.as_ref()?).await {
                return None;
            }
            Some(call!(self, PdClient::get_members, GetMembersRequest {}).await)
        };
        let from_leader = timeout_at(deadline, from_leader).await;
        from_leader.ok().flatten().unwrap_or(Ok(members))
    }

    /// Whether the cluster has its first store and its first regions.
    pub async fn is_bootstrapped(&self) -> Result<bool, ClientError> {
        let response = call!(self, PdClient::is_bootstrapped, IsBootstrappedRequest {}).await?;
        Ok(response.bootstrapped)
    }

    /// For stores. Bootstraps the cluster with its first store and the region that covers
    /// everything. Refused with `AlreadyBootstrapped` if another store, or an earlier attempt of
    /// this one, was first.
    pub async fn bootstrap(&self, store: Store, region: &Region) -> Result<(), ClientError> {
        let (store, region) = (Some(store), Some(metapb::Region::from(region)));
        call!(self, PdClient::bootstrap, BootstrapRequest { store: store, region: region }).await?;
        Ok(())
    }

    /// For stores. Adds a store or updates its address, labels and version. Refused with
    /// `StoreTombstone` for a store that has left the cluster, with `DuplicatedEntry` for the
    /// address of another store, and with `InvalidValue` for an older copy of a store.
    pub async fn put_store(&self, store: Store) -> Result<(), ClientError> {
        let store = Some(store);
        call!(self, PdClient::put_store, PutStoreRequest { store: store }).await?;
        Ok(())
    }

    /// For stores. Adds a store in the place of the store that had its address and permanently lost
    /// its data. Refused with `DuplicatedEntry` until the old store has been silent for 10 seconds,
    /// and with `InvalidValue` for the only store of a cluster.
    pub async fn replace_store(&self, store: Store) -> Result<(), ClientError> {
        let store = Some(store);
        let request =
            call!(self, PdClient::put_store, PutStoreRequest { store: store, esker_replace: true });
        request.await?;
        Ok(())
    }

    /// One store and its last report.
    ///
    /// # Errors
    /// For a store that does not exist, [`ClientError::PlacementRefused`] with `EntryNotFound` from
    /// Esker's placement driver, and `NotFound` where the response has no store in
    /// it.
    pub async fn get_store(&self, id: StoreId) -> Result<(Store, StoreStats), ClientError> {
        let response = call!(self, PdClient::get_store, GetStoreRequest { store_id: id.0 }).await?;
        let store = response.store.ok_or(ClientError::NoStore { store: id })?;
        Ok((with_own_version(store), response.stats.unwrap_or_default()))
    }

    /// All stores in any state, or, with `exclude_tombstones`, only those that are not tombstones.
    /// [`store_states`](Self::store_states) also says which of them are alive.
    pub async fn get_stores(&self, exclude_tombstones: bool) -> Result<Vec<Store>, ClientError> {
        let response = call!(
            self,
            PdClient::get_all_stores,
            GetAllStoresRequest { exclude_tombstone_stores: exclude_tombstones }
        )
        .await?;
        Ok(response.stores.into_iter().map(with_own_version).collect())
    }

    /// The state of every store, tombstones included: its liveness, and whether its data is
    /// corrupt. Only Esker's placement driver serves this call.
    pub async fn store_states(&self) -> Result<Vec<StoreState>, ClientError> {
        let response =
            call!(self, PlacementAdminClient::store_states, StoreStatesRequest {}).await?;
        Ok(response.stores)
    }

    /// Removes permanently lost stores from the cluster: all of them, or none. They cannot come
    /// back, and their replicas are replaced at once. Refused with `DuplicatedEntry` while one of
    /// them has not been silent for 10 seconds, and with `InvalidValue` if no store would be left.
    pub async fn remove_stores(&self, stores: &[StoreId]) -> Result<(), ClientError> {
        let ids: Vec<u64> = stores.iter().map(|store| store.0).collect();
        call!(self, PlacementAdminClient::remove_stores, RemoveStoresRequest { store_ids: ids })
            .await?;
        Ok(())
    }

    /// Starts merging a region into a neighbour, and returns at once, with the reason if placement
    /// refuses. Only Esker's placement driver does this.
    /// [`AdminClient::merge_region`](crate::AdminClient::merge_region) also waits for the end.
    pub async fn merge_region(
        &self,
        region: RegionId,
        into: RegionId,
    ) -> Result<MergeRegionResponse, ClientError> {
        call!(
            self,
            PlacementAdminClient::merge_region,
            MergeRegionRequest { region_id: region.0, into_region_id: into.0 }
        )
        .await
    }

    /// The progress or the result of a region's last merge.
    pub async fn merge_progress(
        &self,
        region: RegionId,
    ) -> Result<MergeProgressResponse, ClientError> {
        call!(
            self,
            PlacementAdminClient::merge_progress,
            MergeProgressRequest { region_id: region.0 }
        )
        .await
    }

    /// Starts a change of a region's replicas, and returns at once, with the reason if placement
    /// refuses. The caller picks a random `ticket`, which makes a retry idempotent and identifies
    /// the change in [`operators`](Self::operators). If placement's leader changes, the caller
    /// starts the change again with the `wanted` counts that the former leader returned. Only
    /// Esker's placement driver serves this call.
    /// [`AdminClient::change_replicas`](crate::AdminClient::change_replicas) also waits for the
    /// end.
    pub async fn change_replicas(
        &self,
        region: RegionId,
        changes: &ReplicaChanges,
        ticket: u64,
        wanted: Option<wire::ReplicaCounts>,
    ) -> Result<ChangeReplicasResponse, ClientError> {
        let changes = Some(wire::ReplicaChanges::from(changes));
        call!(
            self,
            PlacementAdminClient::change_replicas,
            ChangeReplicasRequest {
                region_id: region.0,
                changes: changes,
                ticket: ticket,
                wanted: wanted
            }
        )
        .await
    }

    /// Plans how to spread the replicas and leaders of up to 1,024 regions over the stores. The
    /// caller then [changes](Self::change_replicas) each region. With `reset`, placement also
    /// forgets the replica counts that users have chosen for these regions.
    pub async fn plan_scatter(
        &self,
        regions: &[RegionId],
        reset: bool,
    ) -> Result<PlanScatterResponse, ClientError> {
        let ids: Vec<u64> = regions.iter().map(|region| region.0).collect();
        call!(
            self,
            PlacementAdminClient::plan_scatter,
            PlanScatterRequest { region_ids: ids, reset: reset }
        )
        .await
    }

    /// The operators (plans of steps) that placement is running. With a region, only that region's
    /// running operator, or else its last finished one. With a non-zero `ticket`, only the operator
    /// that was started with that ticket.
    pub async fn operators(
        &self,
        region: Option<RegionId>,
        ticket: u64,
    ) -> Result<OperatorsResponse, ClientError> {
        let region = region.map_or(0, |region| region.0);
        call!(
            self,
            PlacementAdminClient::operators,
            OperatorsRequest { region_id: region, ticket: ticket }
        )
        .await
    }

    /// Cancels a region's operator and returns it, or returns why none was cancelled. Placement
    /// keeps checking the region, and may plan another operator.
    pub async fn cancel_operator(
        &self,
        region: RegionId,
    ) -> Result<CancelOperatorResponse, ClientError> {
        call!(
            self,
            PlacementAdminClient::cancel_operator,
            CancelOperatorRequest { region_id: region.0 }
        )
        .await
    }

    /// Applies an optional change, and returns placement's schedulers, settings and store policies.
    /// If the response has a `refusal`, nothing was changed. A change is durable when the response
    /// arrives, and survives leader changes. Only Esker's placement driver serves this call.
    ///
    /// ```no_run
    /// use esker_rpc::proto::esker::PauseSchedulers;
    /// use esker_rpc::proto::esker::scheduling_request::Change;
    /// # use esker_client::{ClientError, PlacementClient};
    ///
    /// # async fn example(placement: PlacementClient) -> Result<(), ClientError> {
    /// // No replica moves for balance in the next ten minutes.
    /// let pause = PauseSchedulers { name: "balance-region".into(), for_ms: 600_000 };
    /// let response = placement.calls().configure_scheduling(Some(Change::Pause(pause))).await?;
    /// assert_eq!(response.refusal, "");
    /// # Ok(())
    /// # }
    /// ```
    pub async fn configure_scheduling(
        &self,
        change: Option<Change>,
    ) -> Result<SchedulingResponse, ClientError> {
        call!(self, PlacementAdminClient::scheduling, SchedulingRequest { change: change }).await
    }

    /// For stores. Reports the state of a store: that it is alive, and how full it is.
    pub async fn store_heartbeat(
        &self,
        stats: StoreStats,
    ) -> Result<StoreHeartbeatResponse, ClientError> {
        let stats = Some(stats);
        call!(self, PdClient::store_heartbeat, StoreHeartbeatRequest { stats: stats }).await
    }

    /// The region that holds a key in its stored form. Waits briefly if the region has not reported
    /// to this placement leader yet. Programs use
    /// [`KvClient::region_by_key`](crate::KvClient::region_by_key) or
    /// [`TxnClient::region_by_key`](crate::TxnClient::region_by_key) instead.
    ///
    /// # Errors
    /// [`ClientError::PlacementRefused`] with [`ErrorType::RegionNotFound`] if the region has still
    /// not reported (try again), and with [`ErrorType::NotBootstrapped`] in a cluster that has no
    /// regions yet. Other placement drivers return `None` for the latter.
    pub async fn region_by_key(&self, key: Bytes) -> Result<Option<RegionInfo>, ClientError> {
        let response =
            call!(self, PdClient::get_region, GetRegionRequest { region_key: key }).await?;
        RegionInfo::from_response("get_region", response)
    }

    /// The region before the one that holds a key; `None` for the first.
    ///
    /// # Errors
    /// Those of [`region_by_key`](Self::region_by_key).
    pub async fn previous_region(&self, key: Bytes) -> Result<Option<RegionInfo>, ClientError> {
        let response =
            call!(self, PdClient::get_prev_region, GetRegionRequest { region_key: key }).await?;
        RegionInfo::from_response("get_prev_region", response)
    }

    /// The region with an id; `None` if no leader has reported one.
    pub async fn region_by_id(&self, id: RegionId) -> Result<Option<RegionInfo>, ClientError> {
        let response =
            call!(self, PdClient::get_region_by_id, GetRegionByIdRequest { region_id: id.0 }).await;
        match response {
            Ok(response) => RegionInfo::from_response("get_region_by_id", response),
            // No leader has reported a region with this id.
            Err(ClientError::PlacementRefused { kind: ErrorType::RegionNotFound, .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The regions that hold keys of `range`, in key order, and at most `limit` of them. 0 means all.
    /// Placement refuses if that makes more than 16,384. If a leader has not reported its region even
    /// after a moment, the region is left out.
    /// [`AdminClient::regions`](crate::AdminClient::regions) asks for all regions, page by page.
    pub async fn scan_regions(
        &self,
        range: &KeyRange,
        limit: u32,
    ) -> Result<Vec<RegionInfo>, ClientError> {
        let limit = i32::try_from(limit).unwrap_or(i32::MAX);
        let (start, end) = (range.start().clone(), end_key(range));
        let response = call!(
            self,
            PdClient::scan_regions,
            ScanRegionsRequest { start_key: start, end_key: end, limit: limit }
        )
        .await?;
        let found = response.regions.into_iter().filter_map(|found| {
            let pdpb::Region { region, leader, down_peers, pending_peers } = found;
            let region = region?;
            Some(RegionInfo::read("scan_regions", region, leader, down_peers, &pending_peers))
        });
        found.collect()
    }

    /// For stores. Allocates the ids for a split that creates `count` new regions, from 1 to 1,024.
    /// `region` is the leader's descriptor, and is refused if its epoch is older than placement's.
    pub async fn ask_batch_split(
        &self,
        region: &Region,
        count: u32,
        reason: SplitReason,
    ) -> Result<Vec<NewRegion>, ClientError> {
        let (region, reason) = (Some(metapb::Region::from(region)), i32::from(reason));
        let response = call!(
            self,
            PdClient::ask_batch_split,
            AskBatchSplitRequest { region: region, split_count: count, reason: reason }
        )
        .await?;
        if response.ids.len() != count as usize {
            let problem = "another number of ids than was asked for";
            return Err(ClientError::malformed("ask_batch_split", problem));
        }
        let ids = response.ids.into_iter().map(NewRegion::try_from);
        ids.collect::<Result<_, _>>()
            .map_err(|error| ClientError::malformed("ask_batch_split", error))
    }

    /// For stores. Reports all regions that result from a split, in key order.
    pub async fn report_batch_split(&self, regions: &[Region]) -> Result<(), ClientError> {
        let regions: Vec<metapb::Region> = regions.iter().map(Into::into).collect();
        call!(self, PdClient::report_batch_split, ReportBatchSplitRequest { regions: regions })
            .await?;
        Ok(())
    }

    /// The faults in placement's region map: gaps, regions that no leader reports any more, and
    /// overlaps. Only Esker's placement driver serves this call.
    pub async fn check_region_map(&self) -> Result<MapFaultsResponse, ClientError> {
        call!(self, PlacementAdminClient::map_faults, MapFaultsRequest {}).await
    }

    /// The timestamp before which old versions may be removed; 0 at first.
    pub async fn gc_safe_point(&self) -> Result<u64, ClientError> {
        let response = call!(self, PdClient::get_gc_safe_point, GetGcSafePointRequest {}).await?;
        Ok(response.safe_point)
    }

    /// Asks placement to advance the safe point, and returns the accepted point, which never moves
    /// back. [`gc_safe_point`](Self::gc_safe_point) follows once placement has resolved the locks
    /// up to it. A point in the future is refused.
    pub async fn update_gc_safe_point(&self, safe_point: u64) -> Result<u64, ClientError> {
        let response = call!(
            self,
            PdClient::update_gc_safe_point,
            UpdateGcSafePointRequest { safe_point: safe_point }
        )
        .await?;
        Ok(response.new_safe_point)
    }

    /// A keyspace of API v2. `DEFAULT` always exists. The first call splits regions at the
    /// keyspace's bounds, which may take a moment.
    ///
    /// # Errors
    /// [`ClientError::PlacementRefused`] with [`ErrorType::EntryNotFound`] if there is no keyspace
    /// of that name. Other placement drivers return `None` for that.
    pub async fn load_keyspace(&self, name: &str) -> Result<Option<KeyspaceMeta>, ClientError> {
        let name = name.to_string();
        let response =
            call!(self, KeyspaceClient::load_keyspace, LoadKeyspaceRequest { name: name }).await?;
        Ok(response.keyspace)
    }

    /// Creates a keyspace, unless one of that name exists.
    pub(crate) async fn create_keyspace(&self, name: &str) -> Result<(), ClientError> {
        let name = name.to_string();
        call!(self, KeyspaceClient::create_keyspace, CreateKeyspaceRequest { name: name }).await?;
        Ok(())
    }

    /// All keyspaces, in the order of their ids.
    pub async fn get_all_keyspaces(&self) -> Result<Vec<KeyspaceMeta>, ClientError> {
        let response = call!(self, KeyspaceClient::get_all_keyspaces, GetAllKeyspacesRequest {});
        Ok(response.await?.keyspaces)
    }
}

impl RegionInfo {
    fn from_response(
        call: &'static str,
        response: GetRegionResponse,
    ) -> Result<Option<Self>, ClientError> {
        let GetRegionResponse { region, leader, down_peers, pending_peers, .. } = response;
        let found =
            region.map(|region| RegionInfo::read(call, region, leader, down_peers, &pending_peers));
        found.transpose()
    }

    fn read(
        call: &'static str,
        region: metapb::Region,
        leader: Option<metapb::Peer>,
        down: Vec<PeerStats>,
        pending: &[metapb::Peer],
    ) -> Result<Self, ClientError> {
        Ok(RegionInfo {
            region: region.try_into().map_err(|error| ClientError::malformed(call, error))?,
            leader: optional_peer(leader).map_err(|error| ClientError::malformed(call, error))?,
            down: down_peers(down),
            pending: pending.iter().map(|peer| PeerId(peer.id)).collect(),
        })
    }
}
