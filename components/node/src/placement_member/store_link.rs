//! The link by which placement's leader reaches the stores, for garbage collection and for the
//! ownership table. It has its own transactional client, which may access the keys of every owner.

use std::fmt;
use std::sync::Arc;

use esker_client::bulk::{BulkClient, BulkError, Space, keyspace_range};
use esker_client::placement::CONNECT_DEADLINE;
use esker_client::{ClientError, KvClient, PlacementClient, TxnClient};
use esker_model::{StoreId, Timestamp};
use esker_placement::{LockResolver, StoreLink};
use esker_rpc::channel::Dialer;
use esker_rpc::proto::kvrpcpb::Requester;
use esker_rpc::proto::ownershippb::{SetOwnershipRequest, SetOwnershipResponse};
use esker_rpc::service::{Caller, Procedure, StoreService};
use futures_util::future::BoxFuture;
use tokio::sync::OnceCell;

/// A client that connects on first use, which happens when this member leads. Clones share the
/// connections.
#[derive(Clone)]
pub struct ClientLink {
    dialer: Dialer,
    client: Arc<OnceCell<TxnClient>>,
    /// The store of this node, with its address.
    local: Option<(String, Arc<dyn StoreService>)>,
}

impl fmt::Debug for ClientLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientLink").finish_non_exhaustive()
    }
}

impl ClientLink {
    pub fn new(dialer: Dialer) -> Self {
        ClientLink { dialer, client: Arc::default(), local: None }
    }

    /// Makes the link pass the ownership table to this node's store by a function call.
    #[must_use]
    pub fn with_local_store(self, address: String, store: Arc<dyn StoreService>) -> Self {
        ClientLink { local: Some((address, store)), ..self }
    }

    /// This node's store, if it has this id. It compares addresses, because a store registers
    /// before it is open and knows its id here.
    async fn local_store(&self, client: &TxnClient, id: StoreId) -> Option<&Arc<dyn StoreService>> {
        let (address, store) = self.local.as_ref()?;
        let (registered, _) = client.kv().placement().calls().get_store(id).await.ok()?;
        (registered.address == *address).then_some(store)
    }

    async fn client(&self, address: String) -> Result<&TxnClient, ClientError> {
        let connect = || async {
            let (dialer, endpoints) = (self.dialer.clone(), vec![address]);
            let placement =
                PlacementClient::connect_with_dialer(dialer, endpoints, None, CONNECT_DEADLINE)
                    .await?;
            Ok(TxnClient::new(KvClient::new(placement, [])).on_behalf_of(Requester::Maintenance))
        };
        self.client.get_or_try_init(connect).await
    }
}

impl LockResolver for ClientLink {
    fn resolve(
        &self,
        placement: String,
        up_to: Timestamp,
        evict_before: Timestamp,
    ) -> BoxFuture<'_, Result<Option<Timestamp>, String>> {
        let resolving =
            async move { self.client(placement).await?.resolve_for_gc(up_to, evict_before).await };
        Box::pin(async { resolving.await.map_err(|error| error.to_string()) })
    }
}

impl StoreLink for ClientLink {
    fn set_ownership(
        &self,
        placement: String,
        store: StoreId,
        request: SetOwnershipRequest,
    ) -> BoxFuture<'_, Result<SetOwnershipResponse, String>> {
        Box::pin(async move {
            let client = self.client(placement).await.map_err(|error| error.to_string())?;
            let reply = match self.local_store(client, store).await {
                Some(local) => {
                    let response = local.handle(request.into(), Caller::default()).await;
                    response.map_err(|status| status.message().to_owned())?.reply
                }
                None => client.kv().send_to_store(store, request.into()).await?,
            };
            let response = SetOwnershipRequest::response(reply);
            response.ok_or_else(|| format!("store {store} responded to another request"))
        })
    }

    fn holds_keys(&self, placement: String, id: u32) -> BoxFuture<'_, Result<bool, String>> {
        let looking = async move {
            let client = BulkClient::new(self.client(placement).await?.clone());
            // Check locks before keys. A lock that disappears between the two checks has either
            // become a key or been rolled back.
            let range = keyspace_range(id, Space::Txn);
            let locks = client.txn().resolve_abandoned(range.clone());
            if locks.await?.alive > 0 {
                return Ok(true);
            }
            for space in Space::ALL {
                if client.first_key(space, keyspace_range(id, space)).await?.is_some() {
                    return Ok(true);
                }
            }
            Ok::<bool, BulkError>(false)
        };
        Box::pin(async { looking.await.map_err(|error| error.to_string()) })
    }
}
