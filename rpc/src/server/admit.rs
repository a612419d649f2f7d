//! The service layer that puts every call's body under its store's and its connection's request quota.

use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::Request;
use tonic::server::NamedService;
use tower::Service;

use super::BATCH_COMMANDS_PATH;
use super::connections::Connection;
use crate::admission::requests::{AdmissionBody, RequestQuota, admit_call};

/// A service that reads no large message without a permit.
#[derive(Clone, Debug)]
pub struct AdmissionService<S> {
    service: S,
    quota: RequestQuota,
}

impl<S> AdmissionService<S> {
    pub(super) fn new(service: S, quota: RequestQuota) -> Self {
        AdmissionService { service, quota }
    }
}

impl<S: NamedService> NamedService for AdmissionService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, B> Service<Request<B>> for AdmissionService<S>
where
    S: Service<Request<AdmissionBody<B>>>,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let connection = request.extensions().get::<Arc<Connection>>();
        let share = connection.map(|it| Arc::clone(&it.requests)).unwrap_or_default();
        let batched = request.uri().path() == BATCH_COMMANDS_PATH;
        self.service.call(admit_call(request, self.quota.clone(), share, batched))
    }
}
