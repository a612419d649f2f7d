//! Store decommissioning. Requests flow to placement, which drains a store while it serves. A
//! refusal changes nothing, and returns `Refused`.

use std::time::Duration;

use esker_model::StoreId;
use esker_rpc::proto::esker::{Retirement, StoreState};
use tokio::time::{Instant, sleep};

use super::AdminClient;
use super::region::POLL_INTERVAL;
use crate::error::ClientError;

/// How long to retry a transient refusal. A new placement leader refuses until all regions have
/// reported to it.
const TRANSIENT_REFUSAL_TIMEOUT: Duration = Duration::from_secs(12);

#[doc(hidden)]
impl AdminClient {
    /// Starts or cancels the decommissioning of a store, and returns once placement has decided.
    /// Returns the store's successor, if it has one. Unless its disk is lost, the store serves
    /// until its replicas have moved. [`store_state`](Self::store_state) shows the progress.
    ///
    /// # Errors
    /// `Refused` with the reason, if nothing was changed.
    pub async fn decommission_store(
        &self,
        store: StoreId,
        how: Retirement,
        successor: Option<StoreId>,
    ) -> Result<Option<StoreId>, ClientError> {
        let began = Instant::now();
        loop {
            let response = self.placement.calls().decommission_store(store, how, successor).await?;
            if response.refusal.is_empty() {
                let successor = StoreId(response.successor_store_id);
                return Ok(Some(successor).filter(|store| *store != StoreId(0)));
            }
            if !response.is_passing || began.elapsed() >= TRANSIENT_REFUSAL_TIMEOUT {
                let what = format!("store {store} stays as it is");
                return Err(ClientError::refused(what, response.refusal));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// A store's state in placement, including the replicas that it still has.
    ///
    /// # Errors
    /// `NotFound` if placement knows no store with this id.
    pub async fn store_state(&self, store: StoreId) -> Result<StoreState, ClientError> {
        let states = self.placement.calls().store_states().await?;
        let is_target =
            |state: &StoreState| state.store.as_ref().is_some_and(|known| known.id == store.0);
        states.into_iter().find(is_target).ok_or(ClientError::NoStore { store })
    }
}
