//! The lock resolver of placement's GC worker, which reaches the stores through a transactional
//! client of its own.

use esker_client::placement::CONNECT_DEADLINE;
use esker_client::{ClientError, KvClient, PlacementClient, TxnClient};
use esker_model::Timestamp;
use esker_placement::LockResolver;
use esker_rpc::channel::Dialer;
use futures_util::future::BoxFuture;
use tokio::sync::OnceCell;

/// Connects at its first round, so a cluster without transactions has no such client.
pub struct ClientResolver {
    dialer: Dialer,
    client: OnceCell<TxnClient>,
}

impl ClientResolver {
    pub fn new(dialer: Dialer) -> Self {
        ClientResolver { dialer, client: OnceCell::new() }
    }

    async fn connect(&self, address: String) -> Result<TxnClient, ClientError> {
        let dialer = self.dialer.clone();
        let placement =
            PlacementClient::connect_with_dialer(dialer, vec![address], None, CONNECT_DEADLINE)
                .await?;
        Ok(TxnClient::new(KvClient::new(placement, [])))
    }
}

impl LockResolver for ClientResolver {
    fn resolve(
        &self,
        placement: String,
        up_to: Timestamp,
        evict_before: Timestamp,
    ) -> BoxFuture<'_, Result<Option<Timestamp>, String>> {
        let resolving = async move {
            let client = self.client.get_or_try_init(|| self.connect(placement)).await?;
            client.resolve_for_gc(up_to, evict_before).await
        };
        Box::pin(async { resolving.await.map_err(|error| error.to_string()) })
    }
}
