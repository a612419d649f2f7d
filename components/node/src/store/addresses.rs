//! Where a store's transport finds the other stores, and a placement member's the other members.

use std::sync::Arc;

use esker_client::PlacementClient;
use esker_model::StoreId;
use esker_rpc::channel::Dialer;
use esker_rpc::transport::AddressResolver;
use futures_util::future::BoxFuture;

use crate::placement_member::registry::MemberRegistry;

/// The addresses of stores, as placement knows them. While placement is down, stores connect to the last
/// known ones. That is safe, because a receiver refuses what is meant for another store.
pub struct PlacementAddresses(pub PlacementClient);

impl AddressResolver for PlacementAddresses {
    fn dialer(&self) -> Dialer {
        self.0.dialer().clone()
    }

    fn address(&self, store: u64) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(async move {
            let located = self.0.locate_store(StoreId(store)).await;
            located.map(|store| store.address).map_err(|error| error.to_string())
        })
    }
}

/// The addresses of the members of the placement driver.
pub struct MemberAddresses(pub Arc<MemberRegistry>, pub Dialer);

impl AddressResolver for MemberAddresses {
    fn dialer(&self) -> Dialer {
        self.1.clone()
    }

    fn address(&self, store: u64) -> BoxFuture<'_, Result<String, String>> {
        let found = self.0.address_of_store(StoreId(store));
        Box::pin(
            async move { found.ok_or_else(|| format!("no placement member has store {store}")) },
        )
    }
}
