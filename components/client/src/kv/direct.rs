//! Requests addressed to a store, and not to one of its regions.

use std::sync::atomic::AtomicBool;

use esker_model::StoreId;
use esker_rpc::proto::kvrpcpb::Context;
use esker_rpc::service::Procedure;
use tokio::time::Instant;

use super::deadline::Timeout;
use super::send_error::SendError;
use super::{KvClient, local};

/// Why a store gave no response.
pub(crate) enum NoResponse {
    /// The store did not respond, and a later attempt may succeed.
    Unreachable(String),
    /// It would refuse the request again.
    Refused(String),
}

impl KvClient {
    /// Sends a request to a store, once.
    pub(crate) async fn call_store<P: Procedure>(
        &self,
        store: StoreId,
        mut request: P,
        timeout: impl Into<Timeout>,
    ) -> Result<P::Response, NoResponse> {
        let cluster_id = self.shared.placement.cluster_id();
        let requester = self.requester.into();
        request.set_context(Context { cluster_id, requester, ..Context::default() });
        let (timeout, seen): (Timeout, _) = (timeout.into(), AtomicBool::new(false));
        let (started, silence) = (Instant::now(), timeout.silence);
        let sent = match self.shared.local.get(&store) {
            Some(service) => {
                let response = local::send(service.as_ref(), Box::new(request.into()), &seen);
                tokio::time::timeout(silence, response).await.ok()
            }
            None => match tokio::time::timeout(silence, self.shared.remote.connection(store)).await
            {
                Ok(Ok(connection)) => {
                    connection.send(request.into(), &seen, timeout.after(started.elapsed())).await
                }
                Ok(Err(error)) => Some(Err(error)),
                Err(_) => None,
            },
        };
        match sent {
            Some(Ok(reply)) => P::response(reply).ok_or_else(|| {
                NoResponse::Refused(format!("store {store} responded to another request"))
            }),
            Some(Err(SendError::Refused(reason, _))) => Err(NoResponse::Refused(reason)),
            Some(Err(error)) => Err(NoResponse::Unreachable(error.reason())),
            None => {
                let reason = format!("store {store}: no response within {silence:?}");
                Err(NoResponse::Unreachable(reason))
            }
        }
    }
}
