//! The cluster lookups that authorization needs: the ids of keyspaces, and the addresses of stores.
//!
//! Addresses are cached, so that stores keep accepting each other while placement is down.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use esker_client::{ClientError, PlacementClient};
use esker_model::StoreId;
use esker_rpc::auth::Directory;
use esker_rpc::proto::pdpb::ErrorType;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Status;

use crate::placement_member::ids::is_member_store;
use crate::placement_member::join::MemberSlot;

/// The shortest time between two queries for the stores.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(50);

/// How long a call waits for placement.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The directory of one node.
pub(super) struct ClusterDirectory {
    /// Set when placement is found.
    placement: Arc<OnceLock<PlacementClient>>,
    /// A weak reference, because the member's own connections refer to this directory.
    member: Weak<MemberSlot>,
    addresses: Mutex<HashMap<u64, String>>,
    /// When the last query for the stores began, and whether it succeeded. Held during a query.
    refreshed: tokio::sync::Mutex<Option<(Instant, bool)>>,
}

fn unavailable(why: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the caller's rights cannot be checked: {why}"))
}

impl ClusterDirectory {
    pub fn new(
        placement: Arc<OnceLock<PlacementClient>>,
        member: Option<&Arc<MemberSlot>>,
    ) -> Self {
        ClusterDirectory {
            placement,
            member: member.map(Arc::downgrade).unwrap_or_default(),
            addresses: Mutex::default(),
            refreshed: tokio::sync::Mutex::default(),
        }
    }

    fn placement(&self) -> Result<&PlacementClient, Status> {
        self.placement.get().ok_or_else(|| unavailable("placement is not found yet"))
    }

    /// Refreshes the addresses with a query that begins after this call. Concurrent callers share
    /// one query.
    async fn refresh(&self) -> Result<(), Status> {
        let asked = Instant::now();
        let mut refreshed = self.refreshed.lock().await;
        match *refreshed {
            Some((began, true)) if began >= asked => return Ok(()),
            Some((began, _)) => sleep_until(began + MIN_REFRESH_INTERVAL).await,
            None => {}
        }
        let began = Instant::now();
        *refreshed = Some((began, false));
        let stores = self.placement()?.calls().get_stores(false).await.map_err(unavailable)?;
        *self.addresses.lock() =
            stores.into_iter().map(|store| (store.id, store.address)).collect();
        *refreshed = Some((began, true));
        Ok(())
    }

    fn cached(&self, store: StoreId) -> Option<String> {
        if is_member_store(store) {
            return self.member.upgrade()?.state()?.registry().address_of_store(store);
        }
        self.addresses.lock().get(&store.0).cloned()
    }
}

impl Directory for ClusterDirectory {
    fn keyspace_id<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<u32>, Status>> {
        Box::pin(async move {
            let loaded =
                timeout(LOOKUP_TIMEOUT, self.placement()?.calls().load_keyspace(name)).await;
            match loaded.map_err(unavailable)? {
                Ok(keyspace) => Ok(keyspace.map(|keyspace| keyspace.id.unwrap_or(0))),
                Err(ClientError::PlacementRefused { kind: ErrorType::EntryNotFound, .. }) => {
                    Ok(None)
                }
                Err(error) => Err(unavailable(error)),
            }
        })
    }

    fn store_address(
        &self,
        store: StoreId,
        is_fresh: bool,
    ) -> BoxFuture<'_, Result<String, Status>> {
        Box::pin(async move {
            if !is_member_store(store) && (is_fresh || self.cached(store).is_none()) {
                timeout(LOOKUP_TIMEOUT, self.refresh()).await.map_err(unavailable)??;
            }
            self.cached(store).ok_or_else(|| unavailable(format!("store {store} is not known")))
        })
    }
}
