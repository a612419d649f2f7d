//! Address resolution for the Raft transport: of other stores, and of other placement members.

use std::sync::Arc;

use esker_client::PlacementClient;
use esker_model::StoreId;
use esker_rpc::channel::Dialer;
use esker_rpc::transport::AddressResolver;
use futures_util::future::BoxFuture;

use crate::placement_member::registry::MemberRegistry;

/// Resolves store addresses through placement. While placement is down, stores use the last known
/// addresses. That is safe, because a receiver refuses messages that are meant for another store.
pub struct PlacementAddresses(pub PlacementClient);

impl AddressResolver for PlacementAddresses {
    fn dialer(&self) -> Dialer {
        self.0.dialer().clone()
    }

    fn address(&self, store: u64) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(async move {
            let located = self.0.calls().locate_store(StoreId(store)).await;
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
