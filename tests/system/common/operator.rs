//! An operator, which inspects every replica of a cluster, and splits and moves its regions.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use esker_client::{KvClient, PlacementClient, RegionInfo};
use esker_model::{KeyRange, Peer, Region, Role, StoreId};
use esker_rpc::channel::Dialer;
use esker_rpc::proto::esker as wire;
use esker_rpc::proto::esker::admin_client::AdminClient;
use parking_lot::Mutex;
use tonic::transport::{Channel, Endpoint};

use super::eventually;
use super::process::MAX_WAIT;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Operator {
    placement: PlacementClient,
    kv: KvClient,
    channels: Mutex<HashMap<String, Channel>>,
}

impl Operator {
    pub async fn connect(placement: &[String]) -> Self {
        Operator::connect_with(Dialer::default(), placement).await
    }

    /// Like `connect`, with a dialer that presents a certificate, for example.
    pub async fn connect_with(dialer: Dialer, placement: &[String]) -> Self {
        let placement =
            PlacementClient::connect_with_dialer(dialer, placement.to_vec(), None, MAX_WAIT)
                .await
                .expect("a cluster that runs responds");
        let kv = KvClient::new(placement.clone(), []);
        Operator { placement, kv, channels: Mutex::default() }
    }

    pub fn placement(&self) -> &PlacementClient {
        &self.placement
    }

    pub fn kv(&self) -> &KvClient {
        &self.kv
    }

    pub async fn regions(&self) -> Vec<RegionInfo> {
        self.regions_in(&KeyRange::all()).await
    }

    /// The regions that hold keys of a range, in the order of their keys.
    pub async fn regions_in(&self, range: &KeyRange) -> Vec<RegionInfo> {
        self.placement.calls().scan_regions(range, 0).await.expect("placement responds")
    }

    /// The store that listens at an address.
    pub async fn store_at(&self, address: &str) -> u64 {
        let stores = self.placement.calls().get_stores(true).await.expect("placement responds");
        let found = stores.iter().find(|store| store.address == address);
        found.unwrap_or_else(|| panic!("no store at {address}: {stores:?}")).id
    }

    pub async fn address(&self, store: u64) -> Result<String, String> {
        let (store, _) = self
            .placement
            .calls()
            .get_store(StoreId(store))
            .await
            .map_err(|error| error.to_string())?;
        Ok(store.address)
    }

    /// Waits until a store that was started is open. It may still have to catch up.
    pub async fn opened(&self, store: u64, within: Duration) {
        eventually("the store is open", within, async || {
            let response = self.admin(store).await?.store_detail(wire::StoreDetailRequest {}).await;
            response.map(drop).map_err(|status| status.to_string())
        })
        .await;
    }

    async fn admin(&self, store: u64) -> Result<AdminClient<Channel>, String> {
        let address = self.address(store).await?;
        if let Some(channel) = self.channels.lock().get(&address) {
            return Ok(AdminClient::new(channel.clone()));
        }
        // Without keepalives, so that a call to a frozen store lasts until its timeout.
        let adjusted = |endpoint: Endpoint| {
            let endpoint = Endpoint::from(endpoint.uri().clone());
            endpoint.connect_timeout(CONNECT_TIMEOUT).timeout(RESPONSE_TIMEOUT)
        };
        let channel = self.placement.dialer().connect_as(&address, adjusted).await?;
        self.channels.lock().insert(address, channel.clone());
        Ok(AdminClient::new(channel))
    }

    /// The state of one store's replica, as that store reports it.
    pub async fn replica(
        &self,
        region: u64,
        store: u64,
        with_checksum: bool,
    ) -> Result<wire::RegionDetailResponse, String> {
        let request = wire::RegionDetailRequest { region_id: region, with_checksum };
        let response = self.admin(store).await?.region_detail(request).await;
        let response = response.map_err(|status| format!("store {store}: {status}"))?.into_inner();
        match &response.region_error {
            None => Ok(response),
            Some(error) => Err(format!("region {region} on store {store}: {error:?}")),
        }
    }

    /// Asks a region's leader to transfer leadership to the replica on store `to`. Success means
    /// only that the request was accepted: the caller must watch for the new leader.
    pub async fn transfer_leader(&self, region: &RegionInfo, to: u64) -> Result<(), String> {
        let leader = region.leader.ok_or_else(|| "no leader is known".to_owned())?;
        let request = wire::TransferLeaderRequest {
            region_id: region.region.id.0,
            region_epoch: Some(region.region.epoch.into()),
            to_store: to,
        };
        let response = self.admin(leader.store.0).await?.transfer_leader(request).await;
        match response.map_err(|status| status.to_string())?.into_inner().region_error {
            None => Ok(()),
            Some(error) => Err(error.message),
        }
    }

    /// Waits until there is a region for every key, and every region has this many voters,
    /// all of which keep up.
    pub async fn whole(&self, replicas: usize, within: Duration) -> Vec<RegionInfo> {
        eventually("every region has all its replicas", within, async || {
            let regions = self
                .placement
                .calls()
                .scan_regions(&KeyRange::all(), 0)
                .await
                .map_err(|error| error.to_string())?;
            let mut covered = Some(Bytes::new());
            for region in &regions {
                if covered.as_ref() != Some(region.region.range.start())
                    || !is_whole(region, replicas)
                {
                    return Err(format!("{covered:?}, then {region:?}"));
                }
                // No region follows the one that has no end.
                covered = region.region.range.end().cloned();
            }
            if covered.is_some() {
                return Err(format!("nobody speaks for what follows {covered:?}"));
            }
            Ok(regions)
        })
        .await
    }

    /// Splits regions at `keys`, and waits until placement knows all new regions and they are
    /// [whole](Self::whole). The wait is needed because a store responds to its client before it
    /// reports the split to placement.
    pub async fn split(
        &self,
        keys: Vec<Bytes>,
        replicas: usize,
        within: Duration,
    ) -> Vec<RegionInfo> {
        let made = self.kv().split_region(keys).await.expect("a whole cluster splits its regions");
        eventually("placement knows the parts", within, async || {
            let regions = self.whole(replicas, within).await;
            let is_known = |part: &Region| regions.iter().any(|known| known.region.id == part.id);
            if made.iter().all(is_known) {
                Ok(regions)
            } else {
                Err(format!("{made:?}, but placement says {regions:?}"))
            }
        })
        .await
    }

    /// Waits until all replicas of every region have the same checksum at the same applied index.
    /// Call it only after writes have stopped. Returns the cluster's number of pairs, counting each
    /// region once.
    pub async fn replicas_are_equal(&self, replicas: usize, within: Duration) -> u64 {
        let mut pairs = 0;
        for region in self.whole(replicas, within).await {
            let id = region.region.id.0;
            pairs +=
                eventually(&format!("region {id} is the same everywhere"), within, async || {
                    let mut seen = Vec::new();
                    for peer in &region.region.peers {
                        let detail = self.replica(id, peer.store.0, true).await?;
                        seen.push(detail.checksum.ok_or("no checksum")?);
                    }
                    if seen.iter().all(|checksum| *checksum == seen[0]) {
                        Ok(seen[0].pairs)
                    } else {
                        Err(format!("{seen:?}"))
                    }
                })
                .await;
        }
        pairs
    }
}

fn is_whole(region: &RegionInfo, replicas: usize) -> bool {
    let voter = |peer: &&Peer| peer.role == Role::Voter;
    region.leader.is_some()
        && region.pending.is_empty()
        && region.down.is_empty()
        && region.region.peers.len() == replicas
        && region.region.peers.iter().filter(voter).count() == replicas
}
