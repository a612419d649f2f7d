//! The parts into which regions divide a range, and the stores that hold them.

use std::collections::BTreeMap;

use esker_model::{KeyRange, Peer, RegionId, StoreId};

use super::{Cursor, KvClient, RegionRequest, Route};
use crate::error::ClientError;
use crate::placement::RegionInfo;

/// How many regions one request to placement lists.
const REGIONS_PER_REQUEST: u32 = 1 << 10;

/// The keys of a range that one region holds: see [`Snapshot::partitions`](crate::Snapshot::partitions).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition {
    range: KeyRange,
    region: RegionId,
    leader: Option<StoreId>,
    replicas: Vec<Replica>,
}

/// The place of one copy of a [`Partition`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    store: StoreId,
    address: String,
    is_local: bool,
}

impl Partition {
    /// The keys, in the form that reads take.
    pub fn range(&self) -> &KeyRange {
        &self.range
    }

    /// The region that holds the keys.
    pub fn region(&self) -> RegionId {
        self.region
    }

    /// The replica that leads the region, if placement knows one.
    pub fn leader(&self) -> Option<&Replica> {
        self.replicas.iter().find(|replica| Some(replica.store) == self.leader)
    }

    /// The replicas that have the data, including the leader. Witnesses are left out.
    pub fn replicas(&self) -> &[Replica] {
        &self.replicas
    }

    /// Whether the leader is [local](Replica::is_local).
    pub fn is_local(&self) -> bool {
        self.leader().is_some_and(Replica::is_local)
    }
}

impl Replica {
    /// The store that has the replica.
    pub fn store(&self) -> StoreId {
        self.store
    }

    /// The `host:port` of the store's node.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Whether the client reaches the store by function calls, without the network.
    pub fn is_local(&self) -> bool {
        self.is_local
    }
}

impl Cursor {
    /// Advances past the region at a forward cursor, and returns the keys that it has passed.
    pub(crate) fn take_region<R: RegionRequest>(
        &mut self,
        kv: &KvClient,
        route: &Route,
    ) -> Option<KeyRange> {
        let before = self.left.clone()?;
        self.pass_region::<R>(kv, route);
        let end = self.left.as_ref().map(KeyRange::start).or(before.end());
        KeyRange::new(before.start().clone(), end.cloned()).ok()
    }
}

impl KvClient {
    /// Divides a range of a request's keys by placement's regions. The cache is used only where
    /// placement's map has a gap, because it may be long out of date.
    pub(crate) async fn partitions<R: RegionRequest>(
        &self,
        range: Option<KeyRange>,
    ) -> Result<Vec<Partition>, ClientError> {
        let (mut cursor, mut partitions) = (Cursor::new(range, false), Vec::new());
        let mut listed = Vec::<RegionInfo>::new().into_iter().peekable();
        let mut places = BTreeMap::new();
        while let Some(left) = cursor.left.clone() {
            let key = self.routing_key::<R>(left.start()).into_owned();
            if listed.peek().is_none() {
                let end = left.end().map(|end| self.routing_key::<R>(end).into_owned());
                let end = end.unwrap_or_else(|| self.stored_end(R::FORM));
                let stored = KeyRange::new(key.clone(), Some(end));
                // A bound can be above every key that can be stored.
                let stored = stored.unwrap_or_else(|_| KeyRange::from(key.clone()));
                let regions = self.placement().calls().scan_regions(&stored, REGIONS_PER_REQUEST);
                listed = self.call_placement(regions).await?.into_iter().peekable();
            }
            // A region between two boundaries of raw keys may hold none of this request's keys.
            let is_passed = |range: &KeyRange| range.end().is_some_and(|end| *end <= key);
            while listed.next_if(|found| is_passed(&found.region.range)).is_some() {}
            let found = listed.next_if(|found| found.region.contains(&key));
            let (route, leader) = match found {
                Some(found) if let Some(&any) = found.region.peers.first() => {
                    (Route::new(found.region, any), found.leader)
                }
                _ => (Route::clone(&*self.locate::<R>(left.start()).await?), None),
            };
            let Some(range) = cursor.take_region::<R>(self, &route) else { continue };
            let mut replicas = Vec::new();
            for &Peer { store, witness, .. } in &route.region.peers {
                if !witness {
                    replicas.push(self.replica_on(store, &mut places).await?);
                }
            }
            let (region, leader) = (route.region.id, leader.map(|peer: Peer| peer.store));
            partitions.push(Partition { range, region, leader, replicas });
        }
        Ok(partitions)
    }

    async fn replica_on(
        &self,
        store: StoreId,
        known: &mut BTreeMap<StoreId, Replica>,
    ) -> Result<Replica, ClientError> {
        if let Some(replica) = known.get(&store) {
            return Ok(replica.clone());
        }
        let address =
            self.call_placement(self.placement().calls().locate_store(store)).await?.address;
        let replica = Replica { store, address, is_local: self.shared.local.contains_key(&store) };
        Ok(known.entry(store).or_insert(replica).clone())
    }
}
