//! The store slot: a request handler that also exists before its store opens and after it closes.
//!
//! A node serves its port from the start, because the store needs placement in order to open, and
//! placement may be behind the same port. Also, clients in this process may outlive the node, and
//! must not keep its data directory in use.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use esker_model::{RegionId, StoreId};
use esker_raftstore::RequestError;
use esker_rpc::auth::Access;
use esker_rpc::feed::FeedFuture;
use esker_rpc::proto::feedpb::FeedRequest;
use esker_rpc::proto::kvrpcpb::RawScanResponse;
use esker_rpc::service::{Caller, Reply, Request, ResponseFuture, ScanQuirk, StoreService};
use esker_storage::Storage;
use tonic::Status;

/// Passes requests to the store, or returns `UNAVAILABLE` while the store is not open. A request
/// that clients would not retry after that status gets a not-leader error instead.
#[derive(Default)]
pub struct StoreSlot {
    service: ArcSwapOption<Storage>,
}

impl StoreSlot {
    pub fn open(&self, service: Arc<Storage>) {
        self.service.store(Some(service));
    }

    /// Releases the store.
    pub fn close(&self) {
        self.service.store(None);
    }

    pub fn get(&self) -> Option<Arc<Storage>> {
        self.service.load_full().filter(is_serving)
    }
}

/// A store that has failed counts as closed at once, before its node has stopped.
fn is_serving(service: &Arc<Storage>) -> bool {
    !service.store().failure().is_set()
}

/// The status of a node whose store is not open.
pub fn not_open() -> Status {
    Status::unavailable("the store of this node is not open yet; try again")
}

impl StoreService for StoreSlot {
    fn store_id(&self) -> StoreId {
        self.service.load().as_ref().map_or(StoreId(0), |service| service.store_id())
    }

    fn cluster_id(&self) -> u64 {
        self.service.load().as_ref().map_or(0, |service| service.cluster_id())
    }

    fn remembers_writes(&self) -> bool {
        true
    }

    fn feed(&self, request: FeedRequest, caller: Caller) -> FeedFuture {
        match self.service.load().as_ref().filter(|service| is_serving(service)) {
            Some(service) => service.feed(request, caller),
            None => Box::pin(std::future::ready(Err(not_open()))),
        }
    }

    fn handle(&self, request: Request, caller: Caller) -> ResponseFuture {
        match self.service.load().as_ref().filter(|service| is_serving(service)) {
            Some(service) => service.handle(request, caller),
            None => closed(request, &caller),
        }
    }

    fn handle_restricted(
        &self,
        request: Request,
        caller: Caller,
        access: &Access,
    ) -> ResponseFuture {
        match self.service.load().as_ref().filter(|service| is_serving(service)) {
            Some(service) => service.handle_restricted(request, caller, access),
            // A closed store serves nothing, so there are no access rights to check.
            None => closed(request, &caller),
        }
    }
}

/// The response while the store is not open.
fn closed(request: Request, caller: &Caller) -> ResponseFuture {
    let response = match request {
        // Published clients retry other requests after `UNAVAILABLE`, but not a scan. A not-leader
        // error makes them look for another store.
        Request::RawScan(scan) if caller.scans != ScanQuirk::IgnoresRegionErrors => {
            let region = RegionId(scan.context.map_or(0, |context| context.region_id));
            let error = RequestError::NotLeader { region, leader: None };
            let region_error = Some(error.to_proto().into());
            Ok(Reply::RawScan(RawScanResponse { region_error, ..Default::default() }).into())
        }
        _ => Err(not_open()),
    };
    Box::pin(std::future::ready(response))
}
