//! The trait of requests to one region: their names, the form of their keys and whether they may be
//! retried.

use esker_rpc::feed::Keys;
use esker_rpc::proto::bulkpb::{
    ExportRequest, ExportResponse, IngestRequest, IngestResponse, RawExportRequest,
    RawExportResponse, RawIngestRequest, RawIngestResponse,
};
use esker_rpc::proto::errorpb;
use esker_rpc::proto::functionpb::{CallRequest, CallResponse};
use esker_rpc::proto::kvrpcpb::*;
use esker_rpc::service::Procedure;
use prost::Message;

use super::keyspace::HasKeys;
use crate::error::ErrorKind;

/// The most bytes of keys and values in one ingest. A log entry may contain a transactional key
/// twice, and must still fit.
pub(crate) const MAX_INGEST_BYTES: usize = 3 << 20;

/// The total size of the backup chunks that may share one link.
const EXPORT_BYTES_IN_FLIGHT: usize = 4 << 20;

/// What a request does to a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// No effect, so it is always safe to retry.
    Read,
    /// It sets keys to given values. It is retried only under its write tag.
    Write,
    /// A second execution changes nothing, so it is always safe to retry.
    Idempotent,
    /// Its effect depends on the current value, so it is never retried.
    Swap,
    /// A step of a transaction. The store recognises a retry for each key by the transaction's
    /// timestamp, so the keys may even be regrouped between attempts.
    Step,
}

/// The keys that a request names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    Raw,
    Transactional,
    /// Keys as they are stored, whatever the client's keyspace.
    Stored,
}

impl From<Keys> for Form {
    fn from(keys: Keys) -> Form {
        match keys {
            Keys::Raw => Form::Raw,
            Keys::Transactional => Form::Transactional,
        }
    }
}

/// A request for one region, as the client makes it.
pub(crate) trait RegionRequest:
    Procedure<Response: HasKeys> + HasKeys + Message + Clone
{
    /// The request's name in errors and logs.
    const CALL: &'static str;

    /// Its effect, which decides what is done when an attempt may have been applied.
    const EFFECT: Effect;

    /// The most bytes of keys and values in one request of a batch, so that it fits in a log entry.
    const MAX_BYTES: usize = 256 << 10;

    /// The bytes of other responses on the same link that an attempt's timeout allows for.
    const RESPONSE_BYTES: usize = 0;

    /// The kind of the error if a store finds the request's arguments invalid.
    const INVALID_ARGUMENT: ErrorKind = ErrorKind::Refused;

    /// The form of its keys, which decides how they are routed.
    const FORM: Form = Form::Raw;

    /// The request's context, to which each attempt adds the region.
    fn context(&mut self) -> &mut Option<Context>;

    fn region_error(response: &mut Self::Response) -> Option<errorpb::Error>;

    /// How far the region's log had been applied, if the region deduplicates writes.
    fn applied_index(_: &Self::Response) -> Option<u64> {
        None
    }

    /// The store's reason for refusing the request, if it did.
    fn error_message(response: &Self::Response) -> Option<String>;
}

fn first_pair_error(pairs: &[KvPair]) -> String {
    match pairs.iter().find_map(|pair| pair.error.as_ref()) {
        Some(error) if !error.abort.is_empty() => error.abort.clone(),
        Some(error) => format!("{error:?}"),
        None => String::new(),
    }
}

macro_rules! region_request {
    (
        $request:ident -> $response:ident, $call:literal, $effect:ident, $error_message:expr
        $(, applied $applied:expr)? $(; form $form:ident)? $(, invalid $invalid:ident)? $(=> max_bytes $max:expr)?
        $(=> response_bytes $response_bytes:expr)?
    ) => {
        impl RegionRequest for $request {
            const CALL: &'static str = $call;
            const EFFECT: Effect = Effect::$effect;
            $(const MAX_BYTES: usize = $max;)?
            $(const RESPONSE_BYTES: usize = $response_bytes;)?
            $(const INVALID_ARGUMENT: ErrorKind = ErrorKind::$invalid;)?
            $(const FORM: Form = Form::$form;)?

            fn context(&mut self) -> &mut Option<Context> {
                &mut self.context
            }

            fn region_error(response: &mut $response) -> Option<errorpb::Error> {
                response.region_error.take().map(|error| *error)
            }

            $(fn applied_index(response: &$response) -> Option<u64> {
                let applied: fn(&$response) -> u64 = $applied;
                // The protocol sends 0 for none.
                Some(applied(response)).filter(|index| *index != 0)
            })?

            fn error_message(response: &$response) -> Option<String> {
                let error_message: fn(&$response) -> String = $error_message;
                Some(error_message(response)).filter(|message| !message.is_empty())
            }
        }
    };
}

macro_rules! write {
    ($request:ident -> $response:ident, $call:literal) => {
        region_request!(
            $request -> $response, $call, Write, |r| r.error.clone(), applied |r| r.applied_index
        );
    };
}

region_request!(RawGetRequest -> RawGetResponse, "get", Read, |r| r.error.clone());
region_request!(RawBatchGetRequest -> RawBatchGetResponse, "batch get", Read, |r| {
    first_pair_error(&r.pairs)
});
region_request!(RawScanRequest -> RawScanResponse, "scan", Read, |r| first_pair_error(&r.kvs));
region_request!(RawGetKeyTtlRequest -> RawGetKeyTtlResponse, "get ttl", Read, |r| r.error.clone());
write!(RawPutRequest -> RawPutResponse, "put");
write!(RawBatchPutRequest -> RawBatchPutResponse, "batch put");
write!(RawDeleteRequest -> RawDeleteResponse, "delete");
write!(RawBatchDeleteRequest -> RawBatchDeleteResponse, "batch delete");
write!(RawDeleteRangeRequest -> RawDeleteRangeResponse, "delete range");
region_request!(
    RawIngestRequest -> RawIngestResponse, "ingest", Write, |r| r.error.clone(),
    applied |r| r.applied_index; form Stored => max_bytes MAX_INGEST_BYTES
);
region_request!(
    RawExportRequest -> RawExportResponse, "export", Read, |r| r.error.clone();
    form Stored => response_bytes EXPORT_BYTES_IN_FLIGHT
);
region_request!(RawCasRequest -> RawCasResponse, "compare and swap", Swap, |r| r.error.clone());
// Splitting again at a key that is a boundary already changes nothing. The client makes some of the
// store's checks itself, and the kind of the error must not depend on which of them is first.
region_request!(SplitRegionRequest -> SplitRegionResponse, "split", Idempotent, |r| {
    r.errors.first().map(|error| format!("{error:?}")).unwrap_or_default()
}; form Stored, invalid InvalidInput);

/// Implements the trait for a transaction's request. The transaction handles the errors of its keys
/// itself.
macro_rules! transactional {
    ($request:ident -> $response:ident, $call:literal, $effect:ident) => {
        transactional!($request -> $response, $call, $effect, |_| String::new());
    };
    ($request:ident -> $response:ident, $call:literal, $effect:ident, $error_message:expr) => {
        region_request!(
            $request -> $response, $call, $effect, $error_message; form Transactional
        );
    };
}

transactional!(GetRequest -> GetResponse, "get", Read);
transactional!(BatchGetRequest -> BatchGetResponse, "batch get", Read);
transactional!(ScanRequest -> ScanResponse, "scan", Read);
transactional!(ScanLockRequest -> ScanLockResponse, "scan of locks", Read);
transactional!(MvccGetByKeyRequest -> MvccGetByKeyResponse, "history", Read, |r| r.error.clone());
transactional!(PessimisticLockRequest -> PessimisticLockResponse, "lock", Step);
transactional!(PessimisticRollbackRequest -> PessimisticRollbackResponse, "unlock", Step);
transactional!(PrewriteRequest -> PrewriteResponse, "prewrite", Step);
transactional!(ValidateRequest -> ValidateResponse, "validation", Read);
transactional!(CommitRequest -> CommitResponse, "commit", Step);
transactional!(BatchRollbackRequest -> BatchRollbackResponse, "rollback", Step);
transactional!(TxnHeartBeatRequest -> TxnHeartBeatResponse, "heartbeat", Step);
transactional!(CheckTxnStatusRequest -> CheckTxnStatusResponse, "status check", Step);
transactional!(CheckSecondaryLocksRequest -> CheckSecondaryLocksResponse, "lock check", Step);
transactional!(ResolveLockRequest -> ResolveLockResponse, "lock resolution", Step);
// The allowance for other responses also lets an attempt outlast the time limit of a function.
region_request!(
    CallRequest -> CallResponse, "call", Read, |_| String::new();
    form Transactional => response_bytes 3 << 20
);
region_request!(
    ExportRequest -> ExportResponse, "export", Read, |r| r.error.clone();
    form Transactional => response_bytes EXPORT_BYTES_IN_FLIGHT
);
region_request!(
    IngestRequest -> IngestResponse, "ingest", Step, |r| r.error.clone();
    form Transactional => max_bytes MAX_INGEST_BYTES
);
