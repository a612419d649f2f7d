//! The admin client: inspection and changes of regions, stores and placement's members.
//!
//! Placement's leader answers queries from its own state, and plans merges and replica changes.
//! Requests that concern one store go to that store's `Admin` service, and a change of a region
//! goes to the region's leader. If that store no longer leads, has a newer epoch or is busy, the
//! client looks the region up again and retries.
//!
//! Every call ends. A store has 3 s to accept a connection and 10 s to respond, or 310 s for a
//! consistency check, which reads the whole region. Each method states the limit of its own change.
//! A change whose outcome is unknown is never reported as a refusal.

mod decommission;
mod members;
mod merge;
mod region;
mod replicas;
mod rules;
mod store;
mod unsafe_recovery;

use std::time::Duration;

use bytes::Bytes;
use esker_model::{KeyRange, RegionId, StoreId};
use esker_rpc::proto::esker as wire;
use esker_rpc::proto::metapb::StoreState;
use esker_rpc::proto::pdpb::ErrorType;

use crate::error::ClientError;
use crate::placement::{PlacementClient, RegionInfo};

pub use members::{
    ChangedMember, MemberInfo, MemberState, ReplacedMember, SurvivingMember, recover_placement,
};
pub use region::{CHANGE_ATTEMPTS, SplitAt};
pub use replicas::Scattered;
pub use store::StoreAdmin;
pub use unsafe_recovery::{LostMajority, Recovered, UnsafeRecoveryPlan};

/// The page size when listing regions.
const MAX_REGIONS_PER_PAGE: u32 = 1_024;

/// A store as placement knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreInfo {
    /// The store's id.
    pub id: StoreId,
    /// Where the store listens, as `host:port`.
    pub address: String,
    /// Whether the store sends heartbeats and is not being drained.
    pub is_up: bool,
}

/// A client for cluster administration: it lists regions and stores, splits and merges regions, and
/// moves their replicas and leaders. Clones are cheap, and share the connections to placement. Each
/// call to a store opens its own connection.
///
/// ```no_run
/// use std::time::Duration;
///
/// use esker_client::admin::SplitAt;
/// # use esker_client::{AdminClient, ClientError};
///
/// # async fn example(admin: AdminClient) -> Result<(), ClientError> {
/// // The first region is split at a key. Its last part keeps the id.
/// let region = admin.regions().await?.remove(0).region.id;
/// let parts = admin.split_region(region, &SplitAt::Keys(vec!["m".into()])).await?;
/// println!("{} regions", parts.len());
///
/// // Another of its replicas is to lead it.
/// let found = admin.region(region).await?;
/// let leads_on = found.leader.map(|leader| leader.store);
/// if let Some(other) = found.region.peers.iter().find(|peer| Some(peer.store) != leads_on) {
///     admin.transfer_leader(region, other.store, Duration::from_secs(10)).await?;
/// }
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// Besides the errors that a method names, each may fail with those of [`PlacementClient`].
#[derive(Clone)]
pub struct AdminClient {
    placement: PlacementClient,
}

impl AdminClient {
    /// A client that finds regions and stores by asking `placement`.
    pub fn new(placement: PlacementClient) -> Self {
        AdminClient { placement }
    }

    /// The client of the placement driver that this client uses.
    pub fn placement(&self) -> &PlacementClient {
        &self.placement
    }

    /// All regions that placement knows, in key order and without duplicates. The client fetches
    /// them in pages of 1,024, so regions may change between two pages. A new placement leader may
    /// lack regions whose leaders have not reported to it yet.
    pub async fn regions(&self) -> Result<Vec<RegionInfo>, ClientError> {
        let mut regions: Vec<RegionInfo> = Vec::new();
        loop {
            // A page starts where the page before it ended. The first page starts at the first key.
            let start = match regions.last() {
                None => Bytes::new(),
                Some(last) => match last.region.range.end() {
                    Some(end) => end.clone(),
                    None => return Ok(regions),
                },
            };
            let range = KeyRange::from(start.clone());
            let page = self.placement.calls().scan_regions(&range, MAX_REGIONS_PER_PAGE).await?;
            let before = regions.len();
            // Skip regions that begin before this page, because the previous page returned them.
            regions.extend(
                page.into_iter()
                    .filter(|found| before == 0 || *found.region.range.start() >= start),
            );
            if regions.len() == before {
                return Ok(regions);
            }
        }
    }

    /// One region as placement knows it.
    ///
    /// # Errors
    /// `NotFound` if placement knows no region with this id.
    pub async fn region(&self, region: RegionId) -> Result<RegionInfo, ClientError> {
        let found = self.placement.calls().region_by_id(region).await?;
        found.ok_or(ClientError::NoSuchRegion { region })
    }

    /// The stores of the cluster, without those that have left it.
    pub async fn stores(&self) -> Result<Vec<StoreInfo>, ClientError> {
        let states = self.placement.calls().store_states().await?;
        let stores = states.into_iter().filter_map(|state| {
            let is_alive = state.liveness() == wire::StoreLiveness::Alive;
            let store = state.store.filter(|store| store.state() != StoreState::Tombstone)?;
            let is_up = is_alive && store.state() == StoreState::Up;
            Some(StoreInfo { id: StoreId(store.id), address: store.address, is_up })
        });
        Ok(stores.collect())
    }

    /// Where a store listens, as `host:port`.
    ///
    /// # Errors
    /// `NotFound` if placement knows no store with this id.
    #[doc(hidden)]
    pub async fn address(&self, store: StoreId) -> Result<String, ClientError> {
        match self.placement.calls().get_store(store).await {
            Ok((known, _)) => Ok(known.address),
            Err(ClientError::PlacementRefused { kind: ErrorType::EntryNotFound, .. }) => {
                Err(ClientError::NoStore { store })
            }
            Err(error) => Err(error),
        }
    }

    /// Connects to the admin service of a store.
    ///
    /// # Errors
    /// `NotFound` if placement knows no store with this id, `OutcomeUnknown`
    /// if no connection is made within 3 s.
    #[doc(hidden)]
    pub async fn store(&self, store: StoreId) -> Result<StoreAdmin, ClientError> {
        self.store_with_timeout(store, store::RESPONSE_TIMEOUT).await
    }

    /// Like [`store`](Self::store), with another response timeout.
    async fn store_with_timeout(
        &self,
        store: StoreId,
        max_wait: Duration,
    ) -> Result<StoreAdmin, ClientError> {
        let address = self.address(store).await?;
        StoreAdmin::connect(self.placement.dialer(), store, address, max_wait).await
    }

    /// The state of the replica of `region` on `store`. A leader also reports its followers'
    /// progress. A checksum makes the store read the whole region.
    ///
    /// # Errors
    /// Those of [`AdminClient::store`], `OutcomeUnknown` if the response takes longer than
    /// 10 s, and `Refused` if the store has no such replica.
    #[doc(hidden)]
    pub async fn replica(
        &self,
        region: RegionId,
        store: StoreId,
        with_checksum: bool,
    ) -> Result<wire::RegionDetailResponse, ClientError> {
        let request = wire::RegionDetailRequest { region_id: region.0, with_checksum };
        let response = self.store(store).await?.region_detail(request).await?;
        match response.region_error {
            None => Ok(response),
            Some(error) => Err(ClientError::RegionRefused { region, reason: error.message }),
        }
    }
}
