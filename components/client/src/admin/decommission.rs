//! Store decommissioning. Requests flow to placement, which drains a store while it serves. A
//! refusal changes nothing, and returns `Refused`.

use std::time::Duration;

use esker_model::StoreId;
use esker_rpc::proto::esker::{Retirement, StoreState};
use tokio::time::{Instant, sleep};

use super::AdminClient;
use super::region::POLL_INTERVAL;
use crate::error::ClientError;

/// For how long placement is asked again when the reason for its refusal may pass. A new leader has yet to hear of
/// all regions.
const TRANSIENT_REFUSAL_TIMEOUT: Duration = Duration::from_secs(12);

#[doc(hidden)]
impl AdminClient {
    /// Starts or cancels the decommissioning of a store, and returns when that is decided. Returns
    /// the store that takes its place, if one does. Unless its disk is gone, the store serves until
    /// its replicas are elsewhere. [`store_state`](Self::store_state) shows how far it is.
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
            let response = self.placement.decommission_store(store, how, successor).await?;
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

    /// A store as placement knows it, with what is left on it.
    ///
    /// # Errors
    /// `NotFound` if placement knows no store with this id.
    pub async fn store_state(&self, store: StoreId) -> Result<StoreState, ClientError> {
        let states = self.placement.store_states().await?;
        let is_target =
            |state: &StoreState| state.store.as_ref().is_some_and(|known| known.id == store.0);
        states.into_iter().find(is_target).ok_or(ClientError::NoStore { store })
    }
}
