//! The endpoint of one replica: it sends requests, and asserts on their responses.

use std::fmt::Debug;
use std::marker::PhantomData;
use std::rc::Rc;
use std::sync::Arc;

use esker_model::{LogIndex, Region};
use esker_raftstore::RegionStatus;
use esker_rpc::admission::responses::{ConnectionQuota, ResponsePermit};
use esker_rpc::proto::bulkpb::{
    ExportResponse, IngestResponse, RawExportResponse, RawIngestResponse, RawPinResponse,
};
use esker_rpc::proto::errorpb;
use esker_rpc::proto::kvrpcpb::*;
use esker_rpc::service::{
    Caller, Procedure, Reply, Request, ResponseFuture, ScanQuirk, StoreService,
};
use esker_storage::Storage;
use futures_util::FutureExt as _;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::environment::Environment;
use super::requests::*;
use super::{TIMEOUT, until};

/// A response's errors. An error message counts as `abort`.
pub trait HasErrors: Debug {
    fn region_error(&self) -> Option<&errorpb::Error>;
    fn errors(&self) -> Vec<KeyError>;

    /// Whether it has no error of either kind.
    fn is_ok(&self) -> bool {
        self.region_error().is_none() && self.errors().is_empty()
    }
}

macro_rules! has_errors {
    ($($($response:ident)+ => |$it:ident| $errors:expr;)+) => {
        $($(impl HasErrors for $response {
            fn region_error(&self) -> Option<&errorpb::Error> {
                self.region_error.as_deref()
            }

            fn errors(&self) -> Vec<KeyError> {
                let $it = self;
                $errors
            }
        })+)+
    };
}

has_errors! {
    GetResponse BatchGetResponse ScanResponse CommitResponse CleanupResponse BatchRollbackResponse
    ScanLockResponse ResolveLockResponse GcResponse CheckTxnStatusResponse TxnHeartBeatResponse
    CheckSecondaryLocksResponse => |it| it.error.as_deref().cloned().into_iter().collect();
    ValidateResponse PrewriteResponse PessimisticLockResponse PessimisticRollbackResponse SplitRegionResponse
        => |it| it.errors.clone();
    RawPutResponse RawGetResponse RawCasResponse DeleteRangeResponse UnsafeDestroyRangeResponse
    RawBatchPutResponse RawDeleteResponse RawBatchDeleteResponse RawDeleteRangeResponse
    ExportResponse IngestResponse RawExportResponse RawIngestResponse RawPinResponse
    MvccGetByKeyResponse MvccGetByStartTsResponse GetLockWaitInfoResponse => |it| message(&it.error);
    ReadIndexResponse StoreSafeTsResponse RawScanResponse => |_it| Vec::new();
}

fn message(text: &str) -> Vec<KeyError> {
    let error = KeyError { abort: text.into(), ..KeyError::default() };
    (!text.is_empty()).then_some(error).into_iter().collect()
}

/// The name of the field that clients act on.
pub fn kind(error: &KeyError) -> &'static str {
    // Esker's own errors also have a text in `abort`, for other clients.
    let own = [
        (error.not_an_integer.is_some(), "not_an_integer"),
        (error.overflow.is_some(), "overflow"),
        (error.commit_ts_unavailable.is_some(), "commit_ts_unavailable"),
    ];
    let abort = own.into_iter().find(|(is_set, _)| *is_set).map_or("abort", |(_, name)| name);
    let kinds = [
        (error.locked.is_some(), "locked"),
        (error.conflict.is_some(), "conflict"),
        (error.already_exist.is_some(), "already_exist"),
        (error.deadlock.is_some(), "deadlock"),
        (error.commit_ts_expired.is_some(), "commit_ts_expired"),
        (error.txn_not_found.is_some(), "txn_not_found"),
        (error.assertion_failed.is_some(), "assertion_failed"),
        (error.primary_mismatch.is_some(), "primary_mismatch"),
        (error.txn_lock_not_found.is_some(), "txn_lock_not_found"),
        (!error.abort.is_empty(), abort),
    ];
    let set: Vec<_> = kinds.into_iter().filter(|(is_set, _)| *is_set).collect();
    assert_eq!(set.len(), 1, "{error:?}");
    set[0].1
}

/// One replica, as a client knows it at one moment.
#[derive(Clone)]
pub struct Endpoint {
    runtime: Rc<Runtime>,
    env: Arc<Environment>,
    pub store: u64,
    pub region: Arc<Region>,
    pub context: Context,
    quirk: ScanQuirk,
}

/// A request that is in flight.
pub struct Pending<P>(Rc<Runtime>, JoinHandle<Reply>, PhantomData<P>);

#[track_caller]
fn reply(runtime: &Runtime, task: JoinHandle<Reply>) -> Reply {
    runtime.block_on(async { timeout(TIMEOUT, task).await }).expect("a response").unwrap()
}

impl<P: Procedure<Response: HasErrors>> Pending<P> {
    /// Drops the request, as a store does when the client goes away.
    pub fn cancel(self) {
        self.1.abort();
        assert!(self.0.block_on(self.1).is_err_and(|error| error.is_cancelled()));
    }

    pub fn is_finished(&self) -> bool {
        self.1.is_finished()
    }

    #[track_caller]
    pub fn response(self) -> P::Response {
        let response = P::response(reply(&self.0, self.1)).expect("the response to its request");
        assert!(response.region_error().is_none() || response.errors().is_empty(), "{response:?}");
        response
    }

    #[track_caller]
    pub fn ok(self) -> P::Response {
        let response = self.response();
        assert!(response.is_ok(), "{response:?}");
        response
    }

    /// The response's first error, which must be of this [`kind`].
    #[track_caller]
    pub fn fails(self, expected: &str) -> KeyError {
        let response = self.response();
        let error = response.errors().into_iter().next();
        assert_eq!(error.as_ref().map(kind), Some(expected), "{response:?}");
        error.unwrap()
    }

    /// The response's region error.
    #[track_caller]
    pub fn refused(self) -> errorpb::Error {
        let response = self.response();
        assert!(response.region_error().is_some(), "{response:?}");
        response.region_error().cloned().unwrap()
    }
}

impl Endpoint {
    pub(super) fn new(
        runtime: Rc<Runtime>,
        env: Arc<Environment>,
        store: u64,
        region: Arc<Region>,
    ) -> Endpoint {
        let region_epoch = Some(region.epoch.into());
        let context = Context { region_id: region.id.0, region_epoch, ..Context::default() };
        Endpoint { runtime, env, store, region, context, quirk: ScanQuirk::default() }
    }

    /// The endpoint of this region on another store.
    pub fn on(&self, store: u64) -> Endpoint {
        Endpoint { store, ..self.clone() }
    }

    pub fn with(&self, adjust: impl FnOnce(&mut Context)) -> Endpoint {
        let mut other = self.clone();
        adjust(&mut other.context);
        other
    }

    /// An endpoint for replica reads on a store, which ask the leader.
    pub fn replica(&self, store: u64) -> Endpoint {
        self.on(store).with(|context| context.replica_read = true)
    }

    /// An endpoint for stale reads on a store, which do not ask the leader.
    pub fn stale(&self, store: u64) -> Endpoint {
        self.on(store).with(|context| context.stale_read = true)
    }

    /// An endpoint that sends requests as `tikv-client` 0.4, which a store recognises by its
    /// headers.
    pub fn of_version_0_4(&self) -> Endpoint {
        Endpoint { quirk: ScanQuirk::StopsOrWraps, ..self.clone() }
    }

    fn storage(&self) -> Storage {
        self.env.storage(self.store).expect("the store runs")
    }

    pub fn has_lease(&self) -> bool {
        self.storage().store().holds_lease(self.region.id)
    }

    pub fn status(&self) -> Option<RegionStatus> {
        let storage = self.storage();
        self.runtime.block_on(async { storage.store().status(self.region.id).await.ok() })
    }

    /// The index of the replica's last log entry.
    pub fn last(&self) -> LogIndex {
        self.status().expect("the region is there").last
    }

    fn spawn(
        &self,
        request: Request,
        connection: Option<Arc<ConnectionQuota>>,
    ) -> JoinHandle<Reply> {
        let pending =
            self.storage().handle(request, Caller { scans: self.quirk, connection, tenant: 0 });
        self.runtime.spawn(async { pending.await.expect("a response").reply })
    }

    pub fn start<P: Procedure>(&self, request: P) -> Pending<P> {
        self.start_on(request, None)
    }

    pub fn start_on<P: Procedure>(
        &self,
        mut request: P,
        connection: Option<Arc<ConnectionQuota>>,
    ) -> Pending<P> {
        request.set_context(self.context.clone());
        Pending(self.runtime.clone(), self.spawn(request.into(), connection), PhantomData)
    }

    /// Polls a request until it is pending and then stops, as a stream does whose client has
    /// stopped reading. Dropping the result ends the request.
    pub fn stall<P: Procedure>(&self, mut request: P) -> ResponseFuture {
        request.set_context(self.context.clone());
        let _inside = self.runtime.enter();
        let caller = Caller { scans: self.quirk, connection: None, tenant: 0 };
        let mut pending = self.storage().handle(request.into(), caller);
        assert!((&mut pending).now_or_never().is_none(), "it did not wait");
        pending
    }

    /// A response that its client does not read. Its quota stays reserved until the permit is
    /// dropped.
    #[track_caller]
    pub fn unread<P: Procedure>(
        &self,
        mut request: P,
        connection: &Arc<ConnectionQuota>,
    ) -> (P::Response, ResponsePermit) {
        request.set_context(self.context.clone());
        let caller = Caller { scans: self.quirk, connection: Some(connection.clone()), tenant: 0 };
        let handled =
            async { timeout(TIMEOUT, self.storage().handle(request.into(), caller)).await };
        let served = self.runtime.block_on(handled).expect("a response").unwrap();
        (P::response(served.reply).expect("the response to its request"), served.permit)
    }

    /// Returns when the request has an entry in the log.
    #[track_caller]
    pub fn propose<P: Procedure>(&self, request: P) -> Pending<P> {
        let (before, pending) = (self.last(), self.start(request));
        until(&self.runtime, "it is proposed", &mut || self.last() > before);
        pending
    }

    /// Returns when the request waits for a lock.
    #[track_caller]
    pub fn queue(&self, request: PessimisticLockRequest) -> Pending<PessimisticLockRequest> {
        let (txn, pending) = (request.start_version, self.start(request));
        until(&self.runtime, "it waits", &mut || self.waits().iter().any(|wait| wait.0 == txn));
        pending
    }

    /// The transactions that wait on this store, each with the one that it waits for.
    pub fn waits(&self) -> Vec<(u64, u64)> {
        let entries = self.ok(GetLockWaitInfoRequest::default()).entries;
        entries.iter().map(|entry| (entry.txn, entry.wait_for_txn)).collect()
    }

    #[track_caller]
    pub fn send<P: Procedure<Response: HasErrors>>(&self, request: P) -> P::Response {
        self.start(request).response()
    }

    #[track_caller]
    pub fn ok<P: Procedure<Response: HasErrors>>(&self, request: P) -> P::Response {
        self.start(request).ok()
    }

    /// Asserts that a request succeeds, and writes nothing.
    #[track_caller]
    pub fn idle<P: Procedure<Response: HasErrors>>(&self, request: P) -> P::Response {
        let (before, response) = (self.last(), self.ok(request));
        assert_eq!(self.last(), before, "it has written");
        response
    }

    /// Asserts that a request gets an error of this [`kind`], and writes nothing.
    #[track_caller]
    pub fn fails<P: Procedure<Response: HasErrors>>(&self, request: P, kind: &str) -> KeyError {
        let (before, error) = (self.last(), self.start(request).fails(kind));
        assert_eq!(self.last(), before, "it has written");
        error
    }

    /// Asserts that a request is aborted with these words, and writes nothing.
    #[track_caller]
    pub fn aborts<P: Procedure<Response: HasErrors>>(&self, request: P, words: &str) {
        let message = self.fails(request, "abort").abort;
        assert!(message.contains(words), "{message}");
    }

    /// Asserts that a request meets a conflict for this reason, and writes nothing.
    #[track_caller]
    pub fn conflicts<P: Procedure<Response: HasErrors>>(
        &self,
        request: P,
        why: write_conflict::Reason,
    ) {
        assert_eq!(self.fails(request, "conflict").conflict.unwrap().reason(), why);
    }

    /// The region error that a request gets.
    #[track_caller]
    pub fn refuses<P: Procedure<Response: HasErrors>>(&self, request: P) -> errorpb::Error {
        self.start(request).refused()
    }

    /// The value of a key; [`NONE`] where it has none.
    #[track_caller]
    pub fn value(&self, key: &str, ts: u64) -> String {
        let found = self.ok(get(key, ts));
        if found.not_found { NONE.into() } else { text(&found.value) }
    }

    #[track_caller]
    pub fn show(&self, key: &str) -> MvccInfo {
        self.ok(MvccGetByKeyRequest { key: bytes(key), context: None }).info.unwrap()
    }

    /// The kinds and timestamps of a key's records, the newest first.
    #[track_caller]
    pub fn records(&self, key: &str) -> Vec<(Op, u64)> {
        self.show(key).writes.iter().map(|write| (write.r#type(), write.commit_ts)).collect()
    }

    #[track_caller]
    pub fn locks(&self) -> Vec<LockInfo> {
        self.ok(ScanLockRequest { max_version: u64::MAX, ..Default::default() }).locks
    }

    /// The keys that are locked.
    #[track_caller]
    pub fn locked(&self) -> String {
        self.locks().iter().map(|lock| text(&lock.key)).collect::<Vec<_>>().join(" ")
    }

    /// `GetStoreSafeTS` of all keys.
    pub fn safe_ts(&self) -> u64 {
        self.ok(StoreSafeTsRequest::default()).safe_ts
    }
}
