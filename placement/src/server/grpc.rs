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
