//! The `Tikv` service over a [`StoreService`].

use std::sync::Arc;

use esker_model::StoreId;
use futures_util::stream;
use tokio::time::timeout;
use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Request, Response, Status};

use super::chunked::{Message, respond};
use super::connections::Connection;
use super::java::JavaCall;
use crate::admission::decoded::too_many_keys;
use crate::admission::requests::{
    AdmissionSlot, Admitted, REQUEST_QUOTA_EXHAUSTED, RESPONSE_TIMEOUT, RequestQuota,
};
use crate::admission::responses::ConnectionQuota;
use crate::auth::{self, Access};
use crate::procedures::{final_error, messages, with_procedures};
use crate::proto::errorpb;
use crate::proto::tikvpb::tikv_server::Tikv;
use crate::service::{self, Caller, Procedure, ScanQuirk, StoreResponse, StoreService};

/// Serves the calls of the `Tikv` service from a store.
#[derive(Debug)]
pub struct TikvService<S> {
    pub(super) service: Arc<S>,
    pub(super) requests: RequestQuota,
}

impl<S: StoreService> TikvService<S> {
    /// Serves from this store, with the default quota for large requests.
    pub fn new(service: Arc<S>) -> Self {
        TikvService { service, requests: RequestQuota::default() }
    }

    /// Sets another quota for large requests.
    pub fn with_request_quota(self, requests: RequestQuota) -> Self {
        TikvService { requests, ..self }
    }

    /// Serves a unary call.
    async fn serve_unary<P: Procedure>(
        &self,
        request: Request<P>,
    ) -> Result<Response<P::Response>, Status> {
        let connection = connection_quota(request.extensions());
        let caller = Caller { scans: scan_quirk(request.metadata()), connection, tenant: 0 };
        let admitted = admitted(request.extensions());
        let access = Access::of(request.extensions());
        let (headers, _, request) = request.into_parts();
        let mut request: service::Request = request.into();
        let here = self.service.store_id();
        let java = JavaCall::begin(header(&headers, "user-agent"), &mut request, here);
        // These clients would take a status for a failure of the store, and retry.
        let retries_status = access.identity().is_some() && {
            let agent = header(&headers, "user-agent");
            agent.contains("grpc-go") || is_tikv_client(agent)
        };
        drop(headers);
        if let service::Request::ClosedTimestamps(closed) = &request {
            Box::pin(access.check_store(StoreId(closed.store_id))).await?;
        }
        let (name, region_error) = (request.name(), request.region_error());
        // Some clients mistake a region error for an empty result.
        let takes_errors = caller.scans != ScanQuirk::IgnoresRegionErrors;
        let served = match admitted {
            _ if let Some(refusal) = java.as_ref().and_then(JavaCall::refusal) => {
                Ok(refusal.into())
            }
            Admitted::Refused if takes_errors => Ok(region_error(busy()).into()),
            Admitted::Refused => Err(Status::unavailable(REQUEST_QUOTA_EXHAUSTED)),
            Admitted::Small => auth::handle(&*self.service, request, caller, &access).await,
            Admitted::Large(_) if let Some(error) = too_many_keys(&request) => {
                Ok(region_error(error).into())
            }
            Admitted::Large(_) => {
                let served = auth::handle(&*self.service, request, caller, &access);
                match timeout(RESPONSE_TIMEOUT, served).await {
                    Ok(served) => served,
                    Err(_) if takes_errors => Ok(region_error(undetermined()).into()),
                    Err(_) => Err(Status::deadline_exceeded(undetermined().message)),
                }
            }
        };
        let served = match served {
            Err(status)
                if status.code() == Code::PermissionDenied && retries_status && takes_errors =>
            {
                Ok(region_error(final_error(status.message())).into())
            }
            served => served,
        };
        let StoreResponse { mut reply, permit } = match java {
            Some(java) => java.rewrite(served)?,
            None => served?,
        };
        let pairs = if permit.is_none() { Vec::new() } else { reply.take_pairs() };
        let response = P::response(reply).ok_or_else(|| {
            Status::internal(format!("the store returned another procedure's reply to {name}"))
        })?;
        if permit.is_none() {
            return Ok(Response::new(response));
        }
        let message = Message::unary(&response, pairs, permit);
        Ok(respond(P::Response::default(), stream::iter([Ok(message)])))
    }
}

/// The value of a header; empty if there is none.
fn header<'a>(headers: &'a MetadataMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// The admission outcome of a unary call's message.
fn admitted(call: &Extensions) -> Admitted {
    call.get::<AdmissionSlot>().map(AdmissionSlot::take).unwrap_or_default().0
}

/// The error for a large request that the region could not serve in time. A write may have happened.
pub(super) fn undetermined() -> errorpb::Error {
    let message = "the region did not respond in time; a write may have happened".to_owned();
    errorpb::Error {
        message: message.clone(),
        undetermined_result: Some(errorpb::UndeterminedResult { message }),
        ..Default::default()
    }
}

/// The error for a request that got no permit.
fn busy() -> errorpb::Error {
    let reason = REQUEST_QUOTA_EXHAUSTED.to_owned();
    errorpb::Error {
        message: reason.clone(),
        server_is_busy: Some(errorpb::ServerIsBusy { reason, ..Default::default() }),
        ..Default::default()
    }
}

/// The response quota of the connection that a call came by.
pub(super) fn connection_quota(call: &Extensions) -> Option<Arc<ConnectionQuota>> {
    call.get::<Arc<Connection>>().map(|connection| Arc::clone(&connection.responses))
}

/// Whether a `user-agent` is that of `tikv-client`, in Rust or in Python. Both are built on tonic 0.10,
/// which no other published client uses. An application may put its own name before tonic's.
pub fn is_tikv_client(user_agent: &str) -> bool {
    user_agent.split(' ').any(|part| part.starts_with("tonic/0.10."))
}

/// Recognises two published clients with quirks by their headers. Only the newer one accepts compressed
/// responses.
fn scan_quirk(headers: &MetadataMap) -> ScanQuirk {
    let of = |name| header(headers, name);
    let takes_gzip = of("grpc-accept-encoding").split(',').any(|kind| kind.trim() == "gzip");
    match (is_tikv_client(of("user-agent")), takes_gzip) {
        (true, true) => ScanQuirk::StopsOrWraps,
        (true, false) => ScanQuirk::IgnoresRegionErrors,
        (false, _) => ScanQuirk::Walks,
    }
}

/// Generates the unary methods from the table of procedures.
macro_rules! tikv_service {
    (
        batched { $($batched:ident($bq:ident) -> $br:ident = $bm:ident,)* }
        alone { $($alone:ident($aq:ident) -> $ar:ident = $am:ident,)* }
    ) => {
        #[tonic::async_trait]
        impl<S: StoreService> Tikv for TikvService<S> {
            $(
                async fn $bm(
                    &self,
                    request: Request<messages::$bq>,
                ) -> Result<Response<messages::$br>, Status> {
                    self.serve_unary(request).await
                }
            )*
            $(
                async fn $am(
                    &self,
                    request: Request<messages::$aq>,
                ) -> Result<Response<messages::$ar>, Status> {
                    self.serve_unary(request).await
                }
            )*
        }
    };
}

with_procedures!(tikv_service);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_with_quirks_are_recognized_by_their_headers() {
        let quirk = |agent: &'static str, accepts: Option<&'static str>| {
            let mut headers = MetadataMap::new();
            headers.insert("user-agent", agent.parse().unwrap());
            if let Some(accepts) = accepts {
                headers.insert("grpc-accept-encoding", accepts.parse().unwrap());
            }
            scan_quirk(&headers)
        };
        assert_eq!(quirk("tonic/0.10.2", Some("gzip,identity")), ScanQuirk::StopsOrWraps);
        assert_eq!(quirk("app/1 tonic/0.10.2", Some("gzip")), ScanQuirk::StopsOrWraps);
        assert_eq!(quirk("tonic/0.10.2", None), ScanQuirk::IgnoresRegionErrors);
        assert_eq!(quirk("tonic/0.14.9", Some("gzip")), ScanQuirk::Walks);
        assert_eq!(quirk("grpc-go/1.63.2", Some("gzip")), ScanQuirk::Walks);
        assert_eq!(scan_quirk(&MetadataMap::new()), ScanQuirk::Walks);
    }
}
