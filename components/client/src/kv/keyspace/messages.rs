//! The fields that hold keys, in every message that the client exchanges with a region.
//!
//! A request does not compile until it and its response are listed here. A field that is added to a
//! listed message must be added here too.

use bytes::Bytes;
use esker_rpc::proto::feedpb::feed_request::Step;
use esker_rpc::proto::kvrpcpb::*;
use esker_rpc::proto::{bulkpb, feedpb, functionpb};

use super::Rewrite;

/// A message, or a field of one, whose keys can be moved into and out of a keyspace.
pub(crate) trait HasKeys {
    fn rewrite(&mut self, rewrite: Rewrite);
}

impl HasKeys for Bytes {
    fn rewrite(&mut self, rewrite: Rewrite) {
        rewrite.key(self);
    }
}

impl<T: HasKeys> HasKeys for Box<T> {
    fn rewrite(&mut self, rewrite: Rewrite) {
        T::rewrite(self, rewrite);
    }
}

impl<T: HasKeys> HasKeys for Option<T> {
    fn rewrite(&mut self, rewrite: Rewrite) {
        if let Some(field) = self {
            field.rewrite(rewrite);
        }
    }
}

impl<T: HasKeys> HasKeys for Vec<T> {
    fn rewrite(&mut self, rewrite: Rewrite) {
        self.iter_mut().for_each(|item| item.rewrite(rewrite));
    }
}

/// Each line names a message and its fields that hold keys. An upper bound follows a semicolon.
macro_rules! has_keys {
    ($($message:ty: [$($field:ident),* $(; $end:ident)?])*) => {$(
        impl HasKeys for $message {
            fn rewrite(&mut self, _rewrite: Rewrite) {
                $(self.$field.rewrite(_rewrite);)*
                $(_rewrite.end(&mut self.$end);)?
            }
        }
    )*};
}

has_keys! {
    Context: [lock_primaries]
    KeyRange: [start_key; end_key]
    KvPair: [key, error]
    Mutation: [key]
    MvccInfo: [lock]
    MvccLock: [primary, secondaries]
    RangeMutation: [start_key; end_key]
    ReadSet: [keys, ranges]

    KeyError: [
        locked, conflict, already_exist, deadlock, commit_ts_expired, txn_not_found,
        assertion_failed, primary_mismatch, txn_lock_not_found, not_an_integer, overflow
    ]
    AlreadyExist: [key]
    AssertionFailed: [key]
    CommitTsExpired: [key]
    Deadlock: [lock_key, deadlock_key]
    NotAnInteger: [key]
    Overflow: [key]
    PrimaryMismatch: [lock_info]
    TxnLockNotFound: [key]
    TxnNotFound: [primary_key]
    WriteConflict: [key, primary]

    RawBatchDeleteRequest: [keys]
    RawBatchDeleteResponse: []
    RawBatchGetRequest: [keys]
    RawBatchGetResponse: [pairs]
    RawBatchPutRequest: [pairs]
    RawBatchPutResponse: []
    RawCasRequest: [key]
    RawCasResponse: []
    RawDeleteRangeRequest: [start_key; end_key]
    RawDeleteRangeResponse: []
    RawDeleteRequest: [key]
    RawDeleteResponse: []
    RawGetKeyTtlRequest: [key]
    RawGetKeyTtlResponse: []
    RawGetRequest: [key]
    RawGetResponse: []
    RawPutRequest: [key]
    RawPutResponse: []
    RawScanResponse: [kvs]

    BatchGetRequest: [keys]
    BatchGetResponse: [pairs, error]
    BatchRollbackRequest: [keys]
    BatchRollbackResponse: [error]
    CheckSecondaryLocksRequest: [keys]
    CheckSecondaryLocksResponse: [error, locks]
    CheckTxnStatusRequest: [primary_key]
    CheckTxnStatusResponse: [error, lock_info]
    CommitResponse: [error]
    GetRequest: [key]
    GetResponse: [error]
    MvccGetByKeyRequest: [key]
    MvccGetByKeyResponse: [info]
    PessimisticLockRequest: [mutations, primary_lock, ranges]
    PessimisticLockResponse: [errors]
    PessimisticRollbackRequest: [keys]
    PessimisticRollbackResponse: [errors]
    PrewriteRequest: [mutations, primary_lock, secondaries, reads, ranges]
    PrewriteResponse: [errors]
    ResolveLockRequest: [keys, ranges]
    ResolveLockResponse: [error]
    ScanLockRequest: [start_key; end_key]
    ScanLockResponse: [error, locks]
    ScanResponse: [pairs, error]
    TxnHeartBeatRequest: [primary_lock]
    TxnHeartBeatResponse: [error]
    ValidateRequest: [reads]
    ValidateResponse: [errors]
    functionpb::CallRequest: [start_key; end_key]
    functionpb::CallResponse: [errors, next_key]

    // A split names raw or transactional keys, so its sender adds the prefix.
    SplitRegionRequest: []
    SplitRegionResponse: []

    feedpb::FeedRequest: [start_key, step; end_key]
    feedpb::FeedResponse: [updates, locks]
    feedpb::SpanUpdate: [changes, scanned_to]
    feedpb::Subscribe: [start_key; end_key]

    // A bulk client never enters a keyspace.
    bulkpb::ExportRequest: []
    bulkpb::ExportResponse: []
    bulkpb::IngestRequest: []
    bulkpb::IngestResponse: []
    bulkpb::RawExportRequest: []
    bulkpb::RawExportResponse: []
    bulkpb::RawIngestRequest: []
    bulkpb::RawIngestResponse: []
}

fn rewrite_scan(start: &mut Bytes, end: &mut Bytes, reverse: bool, rewrite: Rewrite) {
    let (lower, upper) = if reverse { (end, start) } else { (start, end) };
    rewrite.key(lower);
    rewrite.end(upper);
}

impl HasKeys for RawScanRequest {
    fn rewrite(&mut self, rewrite: Rewrite) {
        rewrite_scan(&mut self.start_key, &mut self.end_key, self.reverse, rewrite);
    }
}

impl HasKeys for ScanRequest {
    fn rewrite(&mut self, rewrite: Rewrite) {
        rewrite_scan(&mut self.start_key, &mut self.end_key, self.reverse, rewrite);
    }
}

impl HasKeys for LockInfo {
    fn rewrite(&mut self, rewrite: Rewrite) {
        self.key.rewrite(rewrite);
        self.primary_lock.rewrite(rewrite);
        self.secondaries.rewrite(rewrite);
        self.shared_lock_infos.rewrite(rewrite);
        self.range_end.iter_mut().for_each(|end| rewrite.end(end));
    }
}

impl HasKeys for CommitRequest {
    fn rewrite(&mut self, rewrite: Rewrite) {
        self.keys.rewrite(rewrite);
        // The primary is optional.
        if !self.primary_key.is_empty() {
            self.primary_key.rewrite(rewrite);
        }
    }
}

impl HasKeys for Step {
    fn rewrite(&mut self, rewrite: Rewrite) {
        if let Step::Subscribe(span) = self {
            span.rewrite(rewrite);
        }
    }
}

impl HasKeys for feedpb::Change {
    fn rewrite(&mut self, rewrite: Rewrite) {
        self.key.rewrite(rewrite);
        if self.kind() == feedpb::ChangeKind::DeleteRange {
            rewrite.end(&mut self.value);
        }
    }
}
