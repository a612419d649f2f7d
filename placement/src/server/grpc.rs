//! The gRPC services of the placement driver. They decode requests, call the operations in [`super`] and encode the
//! responses.

pub(super) mod admin;
pub(super) mod etcd;
pub(super) mod forwarding;
pub(super) mod global_config;
pub(super) mod headers;
pub(super) mod keyspace;
pub(super) mod meta_storage;
pub(super) mod metered;
pub(super) mod pd;
pub(super) mod streams;
pub(super) mod tikv_client;
pub(super) mod timestamps;

/// Implements a gRPC service for a struct with the field `shared`.
///
/// Each row under `unary` is a method that only the leader serves, and only for its own cluster:
/// `method(Request) -> Response = handler`. Methods that need more than that are written out below
/// the table.
macro_rules! service {
    (
        impl $service:ident for $server:ident;
        unary { $($method:ident($request:ty) -> $response:ty = $handler:path,)* }
        $($other_methods:tt)*
    ) => {
        $(impl $crate::server::grpc::headers::RequestWithHeader for $request {
            fn header(&self) -> Option<&esker_rpc::proto::pdpb::RequestHeader> {
                self.header.as_ref()
            }
        })*

        #[tonic::async_trait]
        impl $service for $server {
            $(async fn $method(
                &self,
                request: tonic::Request<$request>,
            ) -> Result<tonic::Response<$response>, tonic::Status> {
                $crate::server::grpc::pd::unary(&self.shared, request, $handler).await
            })*

            $($other_methods)*
        }
    };
}

pub(super) use service;
