//! The procedures of the `Tikv` service, in one table.
//!
//! A line of the table is all that the wire needs to know of a procedure: its name here, its
//! request and response, and its unary method. The table generates
//!
//! - [`Request`] and [`Reply`], the argument and the result of [`StoreService`]'s one method;
//! - the `Tikv` service over that method;
//! - the two ways in which a client sends a request: in a batch, or by itself;
//! - the reply with a region error.
//!
//! [`StoreService`]: crate::service::StoreService

use tonic::Status;
use tonic::body::Body;
use tonic::client::GrpcService;

use self::messages::*;
use crate::proto::tikvpb::tikv_client::TikvClient;
use crate::proto::{errorpb, tikvpb};

/// The messages that the table names, from all packages.
pub(crate) mod messages {
    pub(crate) use crate::proto::bulkpb::*;
    pub(crate) use crate::proto::functionpb::{CallRequest, CallResponse};
    pub(crate) use crate::proto::kvrpcpb::*;
    pub(crate) use crate::proto::ownershippb::{SetOwnershipRequest, SetOwnershipResponse};
}

/// A command of a `BatchCommands` stream.
pub type Batched = tikvpb::batch_commands_request::request::Cmd;
/// The response to a command of a `BatchCommands` stream.
pub type BatchedReply = tikvpb::batch_commands_response::response::Cmd;

/// A region error that all clients treat as final and show to their callers. It is `RaftEntryTooLarge`,
/// without a size.
pub(crate) fn final_error(why: &str) -> errorpb::Error {
    errorpb::Error {
        message: why.to_owned(),
        raft_entry_too_large: Some(errorpb::RaftEntryTooLarge::default()),
        ..Default::default()
    }
}

/// Passes the table to a macro.
macro_rules! with_procedures {
    ($macro:ident) => {
        $macro! {
            // A command of `BatchCommands` as well as a unary method.
            batched {
                Get(GetRequest) -> GetResponse = kv_get,
                Scan(ScanRequest) -> ScanResponse = kv_scan,
                Prewrite(PrewriteRequest) -> PrewriteResponse = kv_prewrite,
                Validate(ValidateRequest) -> ValidateResponse = kv_validate,
                Commit(CommitRequest) -> CommitResponse = kv_commit,
                Cleanup(CleanupRequest) -> CleanupResponse = kv_cleanup,
                BatchGet(BatchGetRequest) -> BatchGetResponse = kv_batch_get,
                BatchRollback(BatchRollbackRequest) -> BatchRollbackResponse = kv_batch_rollback,
                ScanLock(ScanLockRequest) -> ScanLockResponse = kv_scan_lock,
                ResolveLock(ResolveLockRequest) -> ResolveLockResponse = kv_resolve_lock,
                Gc(GcRequest) -> GcResponse = kv_gc,
                DeleteRange(DeleteRangeRequest) -> DeleteRangeResponse = kv_delete_range,
                PessimisticLock(PessimisticLockRequest) -> PessimisticLockResponse
                    = kv_pessimistic_lock,
                PessimisticRollback(PessimisticRollbackRequest) -> PessimisticRollbackResponse
                    = kv_pessimistic_rollback,
                CheckTxnStatus(CheckTxnStatusRequest) -> CheckTxnStatusResponse
                    = kv_check_txn_status,
                TxnHeartBeat(TxnHeartBeatRequest) -> TxnHeartBeatResponse = kv_txn_heart_beat,
                CheckSecondaryLocks(CheckSecondaryLocksRequest) -> CheckSecondaryLocksResponse
                    = kv_check_secondary_locks,
                GetHealthFeedback(GetHealthFeedbackRequest) -> GetHealthFeedbackResponse
                    = get_health_feedback,
                RawGet(RawGetRequest) -> RawGetResponse = raw_get,
                RawBatchGet(RawBatchGetRequest) -> RawBatchGetResponse = raw_batch_get,
                RawPut(RawPutRequest) -> RawPutResponse = raw_put,
                RawBatchPut(RawBatchPutRequest) -> RawBatchPutResponse = raw_batch_put,
                RawDelete(RawDeleteRequest) -> RawDeleteResponse = raw_delete,
                RawBatchDelete(RawBatchDeleteRequest) -> RawBatchDeleteResponse = raw_batch_delete,
                RawScan(RawScanRequest) -> RawScanResponse = raw_scan,
                RawDeleteRange(RawDeleteRangeRequest) -> RawDeleteRangeResponse = raw_delete_range,
                RawBatchScan(RawBatchScanRequest) -> RawBatchScanResponse = raw_batch_scan,
            }
            // A unary method only.
            alone {
                RawCompareAndSwap(RawCasRequest) -> RawCasResponse = raw_compare_and_swap,
                RawGetKeyTtl(RawGetKeyTtlRequest) -> RawGetKeyTtlResponse = raw_get_key_ttl,
                RawChecksum(RawChecksumRequest) -> RawChecksumResponse = raw_checksum,
                SplitRegion(SplitRegionRequest) -> SplitRegionResponse = split_region,
                ReadIndex(ReadIndexRequest) -> ReadIndexResponse = read_index,
                UnsafeDestroyRange(UnsafeDestroyRangeRequest) -> UnsafeDestroyRangeResponse
                    = unsafe_destroy_range,
                MvccGetByKey(MvccGetByKeyRequest) -> MvccGetByKeyResponse = mvcc_get_by_key,
                MvccGetByStartTs(MvccGetByStartTsRequest) -> MvccGetByStartTsResponse
                    = mvcc_get_by_start_ts,
                GetLockWaitInfo(GetLockWaitInfoRequest) -> GetLockWaitInfoResponse
                    = get_lock_wait_info,
                StoreSafeTs(StoreSafeTsRequest) -> StoreSafeTsResponse = get_store_safe_ts,
                ClosedTimestamps(ClosedTimestampsRequest) -> ClosedTimestampsResponse
                    = get_closed_timestamps,
                Call(CallRequest) -> CallResponse = kv_call,
                Export(ExportRequest) -> ExportResponse = export,
                Ingest(IngestRequest) -> IngestResponse = ingest,
                RawExport(RawExportRequest) -> RawExportResponse = raw_export,
                RawIngest(RawIngestRequest) -> RawIngestResponse = raw_ingest,
                RawPin(RawPinRequest) -> RawPinResponse = raw_pin,
                SetOwnership(SetOwnershipRequest) -> SetOwnershipResponse = set_ownership,
            }
        }
    };
}

pub(crate) use with_procedures;

/// A request of one procedure, as a type of its own.
pub trait Procedure: Into<Request> + Send {
    /// Its response.
    type Response: prost::Message + Default;

    /// Sets the context, which names the region that the request is for.
    fn set_context(&mut self, context: Context);

    /// The response in a reply; `None` for the reply to another procedure.
    fn response(reply: Reply) -> Option<Self::Response>;
}

macro_rules! types {
    (
        batched { $($batched:ident($bq:ident) -> $br:ident = $bm:ident,)* }
        alone { $($alone:ident($aq:ident) -> $ar:ident = $am:ident,)* }
    ) => {
        /// A request to a store.
        #[derive(Clone, Debug, PartialEq)]
        #[allow(missing_docs, reason = "each is named after its procedure")]
        pub enum Request {
            $($batched($bq),)*
            $($alone($aq),)*
        }

        /// A store's reply. Each variant is named like that of its request.
        #[derive(Clone, Debug, PartialEq)]
        #[allow(missing_docs, reason = "each is named after its procedure")]
        pub enum Reply {
            $($batched($br),)*
            $($alone($ar),)*
        }

        impl Request {
            /// The procedure's name.
            pub fn name(&self) -> &'static str {
                match self {
                    $(Request::$batched(_) => stringify!($batched),)*
                    $(Request::$alone(_) => stringify!($alone),)*
                }
            }

            /// The request of a batched command; `None` for `Empty`, which is no request to a
            /// store.
            pub fn of_batched(command: Batched) -> Option<Request> {
                match command {
                    $(Batched::$batched(request) => Some(Request::$batched(request)),)*
                    Batched::Empty(_) => None,
                }
            }

            /// The request as a command of a batch.
            ///
            /// # Errors
            /// The request itself, if the protocol has it as a unary call only.
            pub fn into_batched(self) -> Result<Batched, Box<Request>> {
                match self {
                    $(Request::$batched(request) => Ok(Batched::$batched(request)),)*
                    $(Request::$alone(_) => Err(Box::new(self)),)*
                }
            }

            /// A function that makes the reply with this error.
            pub(crate) fn region_error(&self) -> fn(errorpb::Error) -> Reply {
                match self {
                    $(Request::$batched(_) => |error| {
                        let region_error = Some(error.into());
                        Reply::$batched($br { region_error, ..Default::default() })
                    },)*
                    $(Request::$alone(_) => |error| {
                        let region_error = Some(error.into());
                        Reply::$alone($ar { region_error, ..Default::default() })
                    },)*
                }
            }

            /// Sends the request by itself.
            ///
            /// # Errors
            /// The status that the store returns instead of a response, or the connection's end.
            pub async fn send_alone<T>(self, client: &mut TikvClient<T>) -> Result<Reply, Status>
            where
                T: GrpcService<Body, ResponseBody = Body, Error = tonic::transport::Error>,
            {
                match self {
                    $(Request::$batched(request) => {
                        let response = client.$bm(request).await?;
                        Ok(Reply::$batched(response.into_inner()))
                    })*
                    $(Request::$alone(request) => {
                        let response = client.$am(request).await?;
                        Ok(Reply::$alone(response.into_inner()))
                    })*
                }
            }
        }

        impl Reply {
            /// Takes the pairs out of a reply that may have very many. The remainder has no field set,
            /// so the reply's encoding is just that of its pairs, one after another.
            pub(crate) fn take_pairs(&mut self) -> Vec<KvPair> {
                match self {
                    Reply::RawScan(RawScanResponse { region_error: None, kvs: pairs })
                    | Reply::RawBatchScan(RawBatchScanResponse { region_error: None, kvs: pairs })
                    | Reply::Scan(ScanResponse { region_error: None, pairs, error: None })
                    | Reply::BatchGet(BatchGetResponse { region_error: None, pairs, error: None })
                    | Reply::RawBatchGet(RawBatchGetResponse { region_error: None, pairs }) => {
                        std::mem::take(pairs)
                    }
                    _ => Vec::new(),
                }
            }

            /// The text of the error in the reply to a raw request.
            pub(crate) fn raw_error(&self) -> Option<&str> {
                match self {
                    Reply::RawGet(RawGetResponse { error, .. })
                    | Reply::RawPut(RawPutResponse { error, .. })
                    | Reply::RawBatchPut(RawBatchPutResponse { error, .. })
                    | Reply::RawDelete(RawDeleteResponse { error, .. })
                    | Reply::RawBatchDelete(RawBatchDeleteResponse { error, .. })
                    | Reply::RawDeleteRange(RawDeleteRangeResponse { error, .. })
                    | Reply::RawCompareAndSwap(RawCasResponse { error, .. })
                    | Reply::RawGetKeyTtl(RawGetKeyTtlResponse { error, .. })
                    | Reply::RawChecksum(RawChecksumResponse { error, .. }) => {
                        (!error.is_empty()).then_some(error.as_str())
                    }
                    _ => None,
                }
            }

            /// The reply of a batched response; `None` for the response to `Empty`.
            pub fn of_batched(response: BatchedReply) -> Option<Reply> {
                match response {
                    $(BatchedReply::$batched(response) => Some(Reply::$batched(response)),)*
                    BatchedReply::Empty(_) => None,
                }
            }

            /// The reply as a response of a batch; `None` if the protocol has it as the response to
            /// a unary call only.
            pub fn into_batched(self) -> Option<BatchedReply> {
                match self {
                    $(Reply::$batched(response) => Some(BatchedReply::$batched(response)),)*
                    $(Reply::$alone(_) => None,)*
                }
            }
        }

        $(procedure!($batched($bq) -> $br);)*
        $(procedure!($alone($aq) -> $ar);)*
    };
}

macro_rules! procedure {
    ($name:ident($request:ident) -> $response:ident) => {
        impl From<$request> for Request {
            fn from(request: $request) -> Request {
                Request::$name(request)
            }
        }

        impl Procedure for $request {
            type Response = $response;

            fn set_context(&mut self, context: Context) {
                self.context = Some(context);
            }

            fn response(reply: Reply) -> Option<$response> {
                match reply {
                    Reply::$name(response) => Some(response),
                    _ => None,
                }
            }
        }
    };
}

with_procedures!(types);
