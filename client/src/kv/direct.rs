//! Requests for a store itself, whichever regions it leads.

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use esker_model::StoreId;
use esker_rpc::proto::kvrpcpb::Context;
use esker_rpc::service::{Caller, Procedure};

use super::KvClient;
use super::send_error::SendError;

/// Why a store gave no response.
pub(crate) enum NoResponse {
    /// It may give one later.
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
        timeout: Duration,
    ) -> Result<P::Response, NoResponse> {
        let cluster_id = self.shared.placement.cluster_id();
        let requester = self.requester.into();
        request.set_context(Context { cluster_id, requester, ..Context::default() });
        let send = async {
            let Some(local) = self.shared.local.get(&store) else {
                let connection = self.shared.remote.connection(store).await?;
                let seen = AtomicBool::new(false);
                let reply = connection.send(request.into(), &seen).await;
                return reply;
            };
            match local.handle(request.into(), Caller::default()).await {
                Ok(response) => Ok(response.reply),
                Err(status) => Err(SendError::of(format_args!("store {store}"), &status)),
            }
        };
        match tokio::time::timeout(timeout, send).await {
            Ok(Ok(reply)) => P::response(reply).ok_or_else(|| {
                NoResponse::Refused(format!("store {store} responded to another request"))
            }),
            Ok(Err(SendError::Refused(reason))) => Err(NoResponse::Refused(reason)),
            Ok(Err(error)) => Err(NoResponse::Unreachable(error.reason())),
            Err(_) => {
                let reason = format!("store {store}: no response within {timeout:?}");
                Err(NoResponse::Unreachable(reason))
            }
        }
    }
}
