//! The errors of requests, and their mapping to responses.
//!
//! Every failure is a [`StorageError`], and becomes a response in one place. A failure that
//! concerns the region becomes a region error, which clients act on. A fault of the request itself
//! becomes a message for the user.
//!
//! Each error goes into a field that every client checks:
//!
//! | response | who ignores its `error` | so a failure is |
//! |---|---|---|
//! | `KvCheckSecondaryLocks` | client-go, which takes the otherwise empty response for "rolled back" | a final region error |
//! | `RawChecksum` | client-go, which takes it for an empty region | a final region error |
//! | `KvScan`, `KvBatchGet` | `tikv-client` and client-java | also in a pair |
//! | raw scans and `RawBatchGet` | it has none, and clients take a pair with an error for data | a status |
//! | `KVPessimisticRollback`, `KvResolveLock` | client-go, where it cleans up in the background | in `error`: the locks stay, and nothing is concluded |
//!
//! A store that cannot read its data never reports that as a key error. Clients treat a key error
//! as the transaction's outcome, but an earlier attempt of the request may have committed it.

use esker_engine::EngineError;
use esker_model::RegionId;
use esker_raftstore::{RequestError, SizeScanError, StoreError};
use esker_rpc::admission::responses::QuotaExhausted;
use esker_rpc::convert::Malformed;
use esker_rpc::proto::bulkpb::{
    ExportResponse, IngestResponse, RawExportResponse, RawIngestResponse, RawPinResponse,
};
use esker_rpc::proto::errorpb;
use esker_rpc::proto::functionpb::CallResponse;
use esker_rpc::proto::kvrpcpb::*;
use esker_rpc::proto::ownershippb::SetOwnershipResponse;
use esker_rpc::server::OTHER_CLUSTER_ADVICE;
use esker_rpc::service::ScanQuirk;
use tonic::Status;

use crate::Storage;

/// Why a request failed.
#[derive(Debug)]
pub enum StorageError {
    /// A region error, which the client's routing handles.
    Region(RequestError),
    /// A key error, which the client's transaction handles.
    Key(Box<KeyError>),
    /// The request is invalid, and a retry would be refused too. The message is for the user.
    Refused(String),
    /// The request is for another cluster, which may have used this address before.
    OtherCluster { asked: u64, here: u64 },
    /// The response quota is exhausted, because clients do not read their responses.
    QuotaExceeded,
    /// The response depends on the cluster's time, which this store has not received from placement
    /// yet.
    TimeUnknown,
    /// The engine cannot read data that it should hold.
    Engine(EngineError),
    /// Stored data is corrupt.
    Corrupt(String),
}

impl From<RequestError> for StorageError {
    fn from(error: RequestError) -> Self {
        match error {
            // The request is at fault and not the region, so another store would refuse it too.
            RequestError::EmptyKey | RequestError::KeyTooLarge { .. } => {
                StorageError::Refused(error.to_string())
            }
            other => StorageError::Region(other),
        }
    }
}

impl From<QuotaExhausted> for StorageError {
    fn from(QuotaExhausted: QuotaExhausted) -> Self {
        StorageError::QuotaExceeded
    }
}

impl From<Malformed> for StorageError {
    fn from(error: Malformed) -> Self {
        StorageError::Refused(error.to_string())
    }
}

impl From<SizeScanError> for StorageError {
    fn from(error: SizeScanError) -> Self {
        match error {
            SizeScanError::Refused(error) => error.into(),
            SizeScanError::Engine(error) => error.into(),
        }
    }
}

impl From<StoreError> for StorageError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Engine(error) => error.into(),
            corrupt => StorageError::Corrupt(corrupt.to_string()),
        }
    }
}

impl From<EngineError> for StorageError {
    fn from(error: EngineError) -> Self {
        StorageError::Engine(error)
    }
}

/// A key error that aborts the transaction.
pub(crate) fn abort(why: String) -> KeyError {
    KeyError { abort: why, ..KeyError::default() }
}

/// The form in which an error reaches the client.
enum Refusal {
    /// Inside the response, where the client's region logic acts on it.
    Region(Box<errorpb::Error>),
    /// Inside the response, where the client's transaction acts on it.
    Key(Box<KeyError>),
    /// A message for the user: in the response if it has a field for text, and otherwise a status.
    Message(Status),
    /// For the user: the store cannot read its data. This says nothing about a transaction.
    Fault(Status),
    /// A message for the user that is always a status, because the client must not interpret any
    /// response.
    Status(Status),
}

impl Refusal {
    fn of(storage: &Storage, error: StorageError) -> Refusal {
        match error {
            StorageError::Region(error) => Refusal::Region(Box::new(error.to_proto())),
            StorageError::Key(error) => Refusal::Key(error),
            StorageError::Refused(why) => Refusal::Message(Status::invalid_argument(why)),
            StorageError::OtherCluster { asked, here } => {
                Refusal::Status(Status::failed_precondition(format!(
                    "the request is for cluster {asked}, this store belongs to cluster {here}: \
                     {OTHER_CLUSTER_ADVICE}"
                )))
            }
            // Clients retry a busy store after a short wait.
            StorageError::QuotaExceeded => {
                let reason = QuotaExhausted.to_string();
                Refusal::Region(Box::new(RequestError::ServerIsBusy { reason }.to_proto()))
            }
            // All clients retry after this kind of error, even those that treat a busy store as
            // final.
            StorageError::TimeUnknown => Refusal::Region(Box::new(errorpb::Error {
                message: "the store has not learnt the time from placement yet".to_owned(),
                read_index_not_ready: Some(errorpb::ReadIndexNotReady::default()),
                ..Default::default()
            })),
            // The store has begun to shed its leaders, and another replica has the data. Redirect
            // the client, as a stopping store does.
            StorageError::Engine(error) if error.is_corruption() => {
                let (store, region) = (storage.shared.store.store_id(), RegionId(0));
                Refusal::Region(Box::new(RequestError::Stopped { store, region }.to_proto()))
            }
            StorageError::Engine(error) => Refusal::Fault(Status::data_loss(error.to_string())),
            StorageError::Corrupt(what) => Refusal::Fault(Status::data_loss(what)),
        }
    }
}

/// A response that has a field for a region error, and possibly one for an error message.
pub(crate) trait Refusable: Default {
    fn set_region_error(&mut self, error: errorpb::Error);

    /// Puts a text for the user into the response.
    ///
    /// # Errors
    /// Returns the status if the response has no field for a message. Responses to multi-key reads
    /// have an error field in each pair, but published clients mistake such a pair for data.
    fn set_text(&mut self, status: Status) -> Result<(), Status> {
        Err(status)
    }

    /// Puts a failure of the store into the response.
    ///
    /// # Errors
    /// Returns the status if the response has no field for it.
    fn set_fault(&mut self, fault: Status) -> Result<(), Status> {
        self.set_text(fault)
    }

    /// Puts a key error into the response, or its message if there is no field for a key error.
    ///
    /// # Errors
    /// Returns a status if the response has neither field.
    fn set_key_error(&mut self, error: Box<KeyError>) -> Result<(), Status> {
        self.set_text(Status::invalid_argument(error.abort))
    }
}

macro_rules! refusable {
    (
        text { $($with:ident,)* }
        no_text { $($without:ident,)* }
        key_error { $($keyed:ident => $set:expr,)* }
    ) => {
        $(impl Refusable for $keyed {
            fn set_region_error(&mut self, error: errorpb::Error) {
                self.region_error = Some(error.into());
            }

            fn set_text(&mut self, status: Status) -> Result<(), Status> {
                self.set_key_error(Box::new(abort(status.message().to_owned())))
            }

            fn set_fault(&mut self, fault: Status) -> Result<(), Status> {
                self.set_region_error(final_region_error(&fault));
                Ok(())
            }

            fn set_key_error(&mut self, error: Box<KeyError>) -> Result<(), Status> {
                let set: fn(&mut $keyed, Box<KeyError>) = $set;
                set(self, error);
                Ok(())
            }
        })*
        $(impl Refusable for $with {
            fn set_region_error(&mut self, error: errorpb::Error) {
                self.region_error = Some(error.into());
            }

            fn set_text(&mut self, status: Status) -> Result<(), Status> {
                self.error = status.message().to_owned();
                Ok(())
            }
        })*
        $(impl Refusable for $without {
            fn set_region_error(&mut self, error: errorpb::Error) {
                self.region_error = Some(error.into());
            }
        })*
    };
}

refusable! {
    text {
        RawGetResponse,
        RawPutResponse,
        RawBatchPutResponse,
        RawDeleteResponse,
        RawBatchDeleteResponse,
        RawDeleteRangeResponse,
        RawGetKeyTtlResponse,
        RawCasResponse,
        DeleteRangeResponse,
        UnsafeDestroyRangeResponse,
        MvccGetByKeyResponse,
        MvccGetByStartTsResponse,
        GetLockWaitInfoResponse,
        ExportResponse,
        IngestResponse,
        RawExportResponse,
        RawIngestResponse,
        RawPinResponse,
    }
    no_text {
        RawBatchGetResponse,
        RawScanResponse,
        RawBatchScanResponse,
        SplitRegionResponse,
        ReadIndexResponse,
        StoreSafeTsResponse,
        ClosedTimestampsResponse,
        SetOwnershipResponse,
    }
    key_error {
        CallResponse => |response, error| response.errors.push(*error),
        GetResponse => |response, error| response.error = Some(error),
        CommitResponse => |response, error| response.error = Some(error),
        CleanupResponse => |response, error| response.error = Some(error),
        BatchRollbackResponse => |response, error| response.error = Some(error),
        ScanLockResponse => |response, error| response.error = Some(error),
        ResolveLockResponse => |response, error| response.error = Some(error),
        GcResponse => |response, error| response.error = Some(error),
        CheckTxnStatusResponse => |response, error| response.error = Some(error),
        TxnHeartBeatResponse => |response, error| response.error = Some(error),
        PrewriteResponse => |response, error| response.errors.push(*error),
        ValidateResponse => |response, error| response.errors.push(*error),
        PessimisticLockResponse => |response, error| response.errors.push(*error),
        PessimisticRollbackResponse => |response, error| response.errors.push(*error),
        // Some clients look only at the pairs, and would mistake an empty list for an empty range
        // (tikv#9069).
        BatchGetResponse => |response, error| (response.pairs, response.error) = both(error),
        ScanResponse => |response, error| (response.pairs, response.error) = both(error),
    }
}

impl Refusable for CheckSecondaryLocksResponse {
    fn set_region_error(&mut self, error: errorpb::Error) {
        self.region_error = Some(error.into());
    }

    fn set_text(&mut self, status: Status) -> Result<(), Status> {
        self.set_region_error(final_region_error(&status));
        Ok(())
    }
}

impl Refusable for RawChecksumResponse {
    fn set_region_error(&mut self, error: errorpb::Error) {
        self.region_error = Some(error.into());
    }

    fn set_text(&mut self, status: Status) -> Result<(), Status> {
        self.set_region_error(final_region_error(&status));
        self.error = status.message().to_owned();
        Ok(())
    }
}

/// A region error that clients report to their callers without retrying. `RaftEntryTooLarge` is the
/// only kind that all clients treat as final.
fn final_region_error(status: &Status) -> errorpb::Error {
    errorpb::Error {
        message: status.message().to_owned(),
        raft_entry_too_large: Some(errorpb::RaftEntryTooLarge::default()),
        ..Default::default()
    }
}

/// The error of a whole read, in both forms that clients check: in a pair, and as the response's
/// error.
fn both(error: Box<KeyError>) -> (Vec<KvPair>, Option<Box<KeyError>>) {
    let key = error.locked.as_ref().map(|lock| lock.key.clone()).unwrap_or_default();
    (vec![KvPair { key, error: Some(error.clone()), ..KvPair::default() }], Some(error))
}

/// Converts a result to a response. An error goes into the response if it has a field for it, and
/// otherwise becomes a status.
pub(crate) fn into_response<R: Refusable>(
    storage: &Storage,
    result: Result<R, StorageError>,
) -> Result<R, Status> {
    let error = match result {
        Ok(response) => return Ok(response),
        Err(error) => error,
    };
    let mut response = R::default();
    match Refusal::of(storage, error) {
        Refusal::Region(error) => response.set_region_error(*error),
        Refusal::Key(error) => response.set_key_error(error)?,
        Refusal::Message(status) => response.set_text(status)?,
        Refusal::Fault(status) => response.set_fault(status)?,
        Refusal::Status(status) => return Err(status),
    }
    Ok(response)
}

/// Turns a scan's region error into a status, for a client that ignores region errors.
pub(crate) fn apply_scan_quirk(
    result: Result<RawScanResponse, Status>,
    quirk: ScanQuirk,
) -> Result<RawScanResponse, Status> {
    match result {
        Ok(RawScanResponse { region_error: Some(error), .. })
            if quirk == ScanQuirk::IgnoresRegionErrors =>
        {
            Err(Status::unavailable(error.message))
        }
        result => result,
    }
}

impl Storage {
    /// Converts any error to a region error, for a response that has no other error field.
    pub fn region_error(&self, error: StorageError) -> errorpb::Error {
        match Refusal::of(self, error) {
            Refusal::Region(error) => *error,
            Refusal::Key(error) => errorpb::Error { message: error.abort, ..Default::default() },
            Refusal::Message(status) | Refusal::Fault(status) | Refusal::Status(status) => {
                errorpb::Error { message: status.message().to_owned(), ..Default::default() }
            }
        }
    }
}
