//! The request layer of a store: raw and transactional requests, carried out on its regions.
//!
//! A request flows in as a wire type, through the single entry point [`StoreService`]. It becomes
//! reads of one view of a region, or one atomic write to it, and the reply flows out. This crate
//! knows nothing of sockets or scheduling. It reaches placement and other stores through the trait
//! [`Cluster`].
//!
//! | module | what it owns |
//! |---|---|
//! | [`raw`] | requests on raw keys: one function for each, with its meaning |
//! | `txn` | requests of transactions: locks, versions, waits, closed timestamps, garbage collection |
//! | `functions` | the functions that a program has registered, and their runs next to the data |
//! | `bulk` | the chunks of exports, pinned views, and the pause of raw writes |
//! | `time` | the cluster's time, by which raw values expire |
//! | `sweep` | background scans that remove unreadable data |
//! | [`cluster`] | the interface to placement and to other stores |
//! | [`reads`] | time slices, threads and response quota for long or large reads |
//! | [`split`] | the request to split a region |
//! | `boundaries`, `relay` | requests and replies of clients that know a region by rounded boundaries |
//! | `ownership` | which keys a request may use: placement's table of keyspaces and fences |
//! | `restricted` | requests of tenants and read-only clients |
//! | [`keys`] | the stored form of a client's key |
//! | [`target`] | the region that a request addresses, and its client's view of that region |
//! | [`error`] | request errors, and how they reach the client |
//!
//! A new request is a function in [`raw`], `txn` or [`split`], and a line in `Storage::dispatch`.

mod boundaries;
mod bulk;
pub mod cluster;
pub mod error;
mod functions;
pub mod keys;
mod ownership;
mod pairs;
pub mod raw;
pub mod reads;
mod relay;
mod restricted;
pub mod split;
mod sweep;
pub mod target;
mod time;
mod txn;
mod view;

use std::sync::Arc;

use esker_model::StoreId;
use esker_raftstore::StoreHandle;
use esker_rpc::admission::responses::ResponsePermit;
use esker_rpc::auth::Access;
use esker_rpc::feed::FeedFuture;
use esker_rpc::proto::feedpb::FeedRequest;
use esker_rpc::proto::kvrpcpb;
use esker_rpc::service::{
    Caller, Procedure, Reply, Request, ResponseFuture, StoreResponse, StoreService,
};

pub use cluster::Cluster;
pub use error::StorageError;
pub use functions::{Call, FunctionResult, Functions};
pub use reads::ReadLimits;
pub use txn::old_locks::OldLock;

use futures_util::TryFutureExt;
use futures_util::future::join3;
use raw::put::Put;
use raw::ttl::ExpiryTracker;
use reads::Reads;
use txn::{Transactions, commands};

/// Serves a store's requests from its regions. It is cheap to clone, and every request clones it.
#[derive(Clone)]
pub struct Storage {
    shared: Arc<Shared>,
    /// The request's admission by the ownership table. It is set only in a clone that serves a
    /// request with keys.
    admission: Option<ownership::Admission>,
}

#[derive(Clone)]
struct Shared {
    store: StoreHandle,
    cluster_id: u64,
    cluster: Arc<dyn Cluster>,
    reads: Arc<Reads>,
    transactions: Arc<Transactions>,
    time: Arc<time::ClusterClock>,
    expiries: Arc<ExpiryTracker>,
    bulk: Arc<bulk::Bulk>,
    functions: Arc<functions::Registry>,
    ownership: Arc<ownership::Tables>,
    has_other_threads: bool,
}

impl Storage {
    /// Creates the request layer of `store`, which belongs to the cluster `cluster_id`. The caller
    /// must run [`run_background_tasks`](Self::run_background_tasks).
    pub fn new(
        store: StoreHandle,
        cluster_id: u64,
        cluster: Arc<dyn Cluster>,
        limits: ReadLimits,
    ) -> Self {
        let reads = Reads::new(limits);
        let (transactions, expiries) = (Arc::new(Transactions::new(limits)), Arc::default());
        let shared = Shared {
            store,
            cluster_id,
            cluster,
            reads,
            transactions,
            time: Arc::default(),
            expiries,
            bulk: Arc::default(),
            functions: Arc::new(functions::Registry::new(&Functions::default(), limits.threads)),
            ownership: Arc::default(),
            has_other_threads: true,
        };
        Storage { shared: Arc::new(shared), admission: None }
    }

    /// Runs the store's maintenance: it breaks deadlocks, closes timestamps, and removes old
    /// versions and expired values. It never completes, and must be dropped before the store stops.
    /// If it is not running, each transaction command is spawned on its caller's runtime, which
    /// must outlive the command's write.
    pub async fn run_background_tasks(self) {
        join3(self.maintain_data(), self.run_feeds(), self.watch_inline_commands()).await;
    }

    async fn maintain_data(&self) {
        tokio::join!(
            self.detect_deadlocks(),
            self.close_timestamps(),
            self.collect_garbage(),
            self.flush_after_gc(),
            self.remove_expired(),
            self.relay_ownership(),
            self.forget_untagged_writes()
        );
    }

    /// Sends a request to a store, which may be this one.
    async fn call_store<P: Procedure>(
        &self,
        store: StoreId,
        request: P,
    ) -> Result<P::Response, String> {
        let reply = if store == self.store_id() {
            let response = self.handle(request.into(), Caller::default()).await;
            response.map_err(|status| status.message().to_owned())?.reply
        } else {
            self.shared.cluster.call_store(store, request.into()).await?
        };
        P::response(reply).ok_or_else(|| format!("store {store} responded to another request"))
    }

    /// Makes every request run on its caller's thread, however much it reads.
    pub fn on_one_thread(mut self) -> Self {
        Arc::make_mut(&mut self.shared).has_other_threads = false;
        self
    }

    pub fn store(&self) -> &StoreHandle {
        &self.shared.store
    }

    pub fn cluster_id(&self) -> u64 {
        self.shared.cluster_id
    }

    /// Dispatches a request to its handler. Returns `None` if this crate does not serve it.
    fn dispatch(self, request: Request, caller: Caller) -> Option<ResponseFuture> {
        macro_rules! reply {
            ($variant:ident, $result:expr) => {{
                Box::pin(async move {
                    let result = $result.await;
                    error::into_response(&self, result)
                        .map(|response| Reply::$variant(response).into())
                })
            }};
        }
        // For requests whose response may be large, and so comes with a memory permit.
        macro_rules! large_reply {
            ($variant:ident, $result:expr) => {{
                Box::pin(async move {
                    let (result, permit) = split_permit($result.await);
                    let response = error::into_response(&self, result)?;
                    Ok(StoreResponse { reply: Reply::$variant(response), permit })
                })
            }};
        }
        macro_rules! put_reply {
            ($variant:ident, $response:ident, $put:expr) => {{
                let respond =
                    |applied_index| kvrpcpb::$response { applied_index, ..Default::default() };
                match $put {
                    Ok(put) => reply!($variant, put.write(&self).map_ok(respond)),
                    Err(error) => reply!($variant, std::future::ready(Err(error))),
                }
            }};
        }
        Some(match request {
            Request::RawGet(request) => large_reply!(RawGet, raw::get(&self, request, caller)),
            Request::RawBatchGet(request) => {
                large_reply!(RawBatchGet, raw::batch_get::batch_get(&self, request, caller))
            }
            Request::RawPut(request) => {
                put_reply!(RawPut, RawPutResponse, Put::of_one(&self, request))
            }
            Request::RawBatchPut(request) => {
                put_reply!(RawBatchPut, RawBatchPutResponse, Put::of_batch(&self, request))
            }
            Request::RawDelete(request) => reply!(RawDelete, raw::delete(&self, request)),
            Request::RawBatchDelete(request) => {
                reply!(RawBatchDelete, raw::batch_delete(&self, request))
            }
            Request::RawDeleteRange(request) => {
                reply!(RawDeleteRange, raw::delete_range::delete_range(&self, request))
            }
            Request::RawGetKeyTtl(request) => reply!(RawGetKeyTtl, raw::key_ttl(&self, request)),
            Request::RawCompareAndSwap(request) => {
                large_reply!(RawCompareAndSwap, raw::compare_and_swap(&self, request, caller))
            }
            Request::RawScan(request) => Box::pin(async move {
                let quirk = caller.scans;
                let (result, permit) = split_permit(raw::scan::scan(&self, request, caller).await);
                let response = error::apply_scan_quirk(error::into_response(&self, result), quirk)?;
                Ok(StoreResponse { reply: Reply::RawScan(response), permit })
            }),
            Request::RawBatchScan(request) => {
                large_reply!(RawBatchScan, raw::scan::batch_scan(&self, request, caller))
            }
            Request::RawChecksum(request) => {
                reply!(RawChecksum, raw::checksum::checksum(&self, request))
            }
            Request::SplitRegion(request) => reply!(SplitRegion, split::split(&self, request)),
            Request::Get(request) => {
                large_reply!(Get, txn::reads::get::get(&self, &request, caller))
            }
            Request::BatchGet(request) => {
                large_reply!(BatchGet, txn::reads::get::batch_get(&self, request, caller))
            }
            Request::Scan(request) => {
                large_reply!(Scan, txn::reads::scan::scan(&self, request, caller))
            }
            Request::Call(request) => large_reply!(Call, functions::run(&self, request, caller)),
            Request::ScanLock(request) => {
                large_reply!(ScanLock, txn::reads::scan_lock::scan_lock(&self, request, caller))
            }
            Request::ReadIndex(request) => {
                reply!(ReadIndex, txn::reads::read_index::read_index(&self, request))
            }
            Request::MvccGetByKey(request) => {
                large_reply!(MvccGetByKey, txn::reads::mvcc_info::by_key(&self, request, caller))
            }
            Request::MvccGetByStartTs(request) => large_reply!(
                MvccGetByStartTs,
                txn::reads::mvcc_info::by_start_ts(&self, request, caller)
            ),
            Request::Prewrite(request) => {
                large_reply!(Prewrite, commands::prewrite::prewrite(&self, request, caller))
            }
            Request::Validate(request) => {
                large_reply!(Validate, txn::reads::validate::validate(&self, request, caller))
            }
            Request::Commit(request) => reply!(Commit, commands::commit::commit(&self, &request)),
            Request::BatchRollback(request) => {
                reply!(BatchRollback, commands::rollback::batch_rollback(&self, request))
            }
            Request::Cleanup(request) => {
                reply!(Cleanup, commands::rollback::cleanup(&self, request))
            }
            Request::PessimisticRollback(request) => reply!(
                PessimisticRollback,
                commands::pessimistic_rollback::pessimistic_rollback(&self, request)
            ),
            Request::TxnHeartBeat(request) => {
                reply!(TxnHeartBeat, commands::txn_heart_beat::heart_beat(&self, request))
            }
            Request::CheckTxnStatus(request) => {
                large_reply!(
                    CheckTxnStatus,
                    commands::check_txn_status::check_txn_status(&self, request, caller)
                )
            }
            Request::CheckSecondaryLocks(request) => large_reply!(
                CheckSecondaryLocks,
                commands::check_secondary_locks::check_secondary_locks(&self, request, caller)
            ),
            Request::ResolveLock(request) => {
                reply!(ResolveLock, commands::resolve_lock::resolve_lock(&self, request))
            }
            Request::DeleteRange(request) => {
                reply!(DeleteRange, commands::delete_range::delete_range(&self, request))
            }
            Request::UnsafeDestroyRange(request) => reply!(
                UnsafeDestroyRange,
                commands::delete_range::unsafe_destroy_range(&self, request)
            ),
            Request::PessimisticLock(request) => large_reply!(
                PessimisticLock,
                commands::pessimistic_lock::pessimistic_lock(&self, request, caller)
            ),
            Request::Gc(request) => reply!(Gc, txn::gc::gc(&self, request)),
            Request::GetLockWaitInfo(request) => {
                reply!(GetLockWaitInfo, txn::deadlock::lock_wait_info(&self, request))
            }
            Request::StoreSafeTs(request) => {
                reply!(StoreSafeTs, txn::closed_ts::store_safe_ts(&self, request))
            }
            Request::ClosedTimestamps(request) => {
                reply!(ClosedTimestamps, txn::closed_ts::closed_timestamps(&self, request))
            }
            Request::Export(request) => {
                large_reply!(Export, txn::reads::export::export(&self, request, caller))
            }
            Request::Ingest(request) => reply!(Ingest, commands::ingest::ingest(&self, request)),
            Request::RawExport(request) => {
                large_reply!(RawExport, raw::export::export(&self, request, caller))
            }
            Request::RawIngest(request) => reply!(RawIngest, raw::ingest::ingest(&self, request)),
            Request::RawPin(request) => reply!(RawPin, bulk::pins::raw_pin(&self, request)),
            Request::SetOwnership(request) => {
                reply!(SetOwnership, ownership::set_ownership(&self, request))
            }
            Request::GetHealthFeedback(_) => return None,
        })
    }
}

/// Separates a result from its memory permit.
fn split_permit<T>(
    result: Result<(T, ResponsePermit), StorageError>,
) -> (Result<T, StorageError>, ResponsePermit) {
    match result {
        Ok((response, permit)) => (Ok(response), permit),
        Err(error) => (Err(error), ResponsePermit::default()),
    }
}

impl StoreService for Storage {
    fn store_id(&self) -> StoreId {
        self.shared.store.store_id()
    }

    fn cluster_id(&self) -> u64 {
        self.shared.cluster_id
    }

    fn feed(&self, request: FeedRequest, caller: Caller) -> FeedFuture {
        self.serve_feed(request, caller)
    }

    fn remembers_writes(&self) -> bool {
        true
    }

    fn handle_restricted(
        &self,
        request: Request,
        caller: Caller,
        access: &Access,
    ) -> ResponseFuture {
        restricted::serve(self, request, caller, access)
    }

    fn handle(&self, request: Request, caller: Caller) -> ResponseFuture {
        self.serve(request, caller)
    }
}
