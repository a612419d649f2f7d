//! HTTP errors: a status, and JSON with the reason and its type.

use std::time::Instant;

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use esker_common::repeat::Repeated;
use esker_rpc::proto::pdpb::ErrorType;
use parking_lot::Mutex;
use serde_json::json;
use tonic::Code;

use crate::server::Refusal;

/// Why a request failed. Tools print it as it is.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    status: StatusCode,
    /// The name of a `pdpb.ErrorType`, or one of those below.
    kind: &'static str,
    message: String,
}

impl ApiError {
    /// A request with an invalid value.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self {
            status: StatusCode::BAD_REQUEST,
            kind: ErrorType::InvalidValue.as_str_name(),
            message: message.into(),
        }
    }

    /// Something that does not exist.
    pub fn unknown(message: impl Into<String>) -> Self {
        let kind = ErrorType::EntryNotFound.as_str_name();
        Self { status: StatusCode::NOT_FOUND, kind, message: message.into() }
    }

    /// A request that is too large, or cannot be read.
    pub fn unread(status: StatusCode, message: String) -> Self {
        Self { status, kind: ErrorType::InvalidValue.as_str_name(), message }
    }

    /// An operation that placement does not support, with the status that PD uses for that.
    pub fn unsupported(message: impl Into<String>) -> Self {
        let status = StatusCode::NOT_ACCEPTABLE;
        Self { status, kind: "UNSUPPORTED", message: message.into() }
    }

    /// Turns status 400 into 403, which tools expect for a well-formed change that is not allowed.
    pub fn forbidden(self) -> Self {
        match self.status {
            StatusCode::BAD_REQUEST => Self { status: StatusCode::FORBIDDEN, ..self },
            _ => self,
        }
    }

    /// No leader could be reached.
    pub fn no_leader(message: impl Into<String>) -> Self {
        let status = StatusCode::SERVICE_UNAVAILABLE;
        Self { status, kind: "UNAVAILABLE", message: message.into() }
    }
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Header(error) => {
                let kind = error.r#type();
                let status = match kind {
                    ErrorType::RegionNotFound
                    | ErrorType::EntryNotFound
                    | ErrorType::GlobalConfigNotFound => StatusCode::NOT_FOUND,
                    ErrorType::InvalidValue => StatusCode::BAD_REQUEST,
                    ErrorType::DuplicatedEntry | ErrorType::AlreadyBootstrapped => {
                        StatusCode::CONFLICT
                    }
                    _ => StatusCode::INTERNAL_SERVER_ERROR,
                };
                Self { status, kind: kind.as_str_name(), message: error.message }
            }
            Refusal::Status(status) if status.code() == Code::Unimplemented => {
                Self::unsupported(status.message())
            }
            Refusal::Status(status) => Self::no_leader(status.message()),
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        record(&self);
        let body = json!({ "error": self.message, "type": self.kind });
        (self.status, Json(body)).into_response()
    }
}

/// Counts a refused request, and logs it at a limited rate.
fn record(error: &ApiError) {
    static REFUSALS: Mutex<Repeated<Instant>> = Mutex::new(Repeated::new());
    metrics::counter!("esker_placement_http_requests_refused_total").increment(1);
    let times = REFUSALS.lock().failed(Instant::now());
    if let Some(times) = times {
        let ApiError { status, message, .. } = error;
        tracing::info!(%status, times, "refused an HTTP request: {message}");
    }
}
