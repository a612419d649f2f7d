//! The failures of sending a request to a store, classified by whether the store may have seen it.

use esker_rpc::channel;
use esker_rpc::service::is_refusal;
use tonic::{Code, Status};

use crate::error::ClientError;

/// Why there is no response.
#[derive(Clone, Debug)]
pub(super) enum SendError {
    /// The store has not seen the request.
    NotSent(String),
    /// The store may have seen the request, and may have acted on it.
    Unknown(String),
    /// The store has seen the request, and does not serve such requests.
    Refused(String, Code),
    /// The request cannot be sent to this store, now or later.
    Final(ClientError),
}

impl SendError {
    /// The error for a status that `store` returned.
    pub(super) fn of(store: impl std::fmt::Display, status: &Status) -> Self {
        let reason = format!("{store}: {}", channel::describe(status));
        if is_refusal(status) {
            SendError::Refused(reason, status.code())
        } else {
            SendError::Unknown(reason)
        }
    }

    pub(super) fn reason(&self) -> String {
        match self {
            SendError::NotSent(reason)
            | SendError::Unknown(reason)
            | SendError::Refused(reason, _) => reason.clone(),
            SendError::Final(error) => error.to_string(),
        }
    }
}
