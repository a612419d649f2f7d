//! The semantics of requests, as in etcd 3.7. Requests and a [`View`](crate::view::View) flow in.
//! Responses, changes and the rows to commit flow out. Rows are read only through the view.

pub mod batch;
mod count;
pub mod deferred;
mod lease;
pub mod range;
pub mod restore;
mod txn;
pub mod validate;
