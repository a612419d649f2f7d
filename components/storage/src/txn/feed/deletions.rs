//! The range deletions that a span has missed. They leave no version for a catch-up scan to find, so the scan begins
//! with placement's records of them.
//!
//! A record says only that versions *may* have been removed: it can be wider than the deletion, or
//! cover several. So the data decides. If the range has no version from before the span's start,
//! then "everything was deleted", followed by the scan, gives the watcher exactly the range's
//! contents. Otherwise the store cannot tell which keys are gone, and the watch fails. It also
//! fails after an unsafe recovery, which is recorded in the same way.

use esker_common::text::display_key;
use esker_engine::{Cf, KvSnapshot};
use esker_model::{KeyRange, Timestamp};
use esker_raftstore::state::bounds;
use esker_rpc::convert::end_key;
use esker_rpc::feed::Keys;
use esker_rpc::proto::bulkpb::Bypass;
use esker_rpc::proto::feedpb::{Change, ChangeKind};

use super::catch_up::Scan;
use crate::StorageError;
use crate::txn::key;
use crate::txn::record::Write;

/// The deletions that precede the first step of a scan. `recorded` was fetched after the span was added, so a
/// deletion that it lacks reaches the span through its queue.
pub(super) fn missed(
    view: &KvSnapshot,
    scan: &Scan,
    recorded: &[Bypass],
) -> Result<Vec<Change>, StorageError> {
    let mut deletions = Vec::new();
    for bypass in recorded.iter().filter(|it| it.ended_ts > scan.since.0 && !it.has_failed) {
        let keys = bypass.range.clone().unwrap_or_default();
        let stored = key::range(&keys.start_key, &keys.end_key);
        let Some(stored) = stored.and_then(|range| range.intersection(&scan.range)) else {
            continue;
        };
        let Some(start) = Keys::Transactional.first_from(stored.start()) else { continue };
        let end = stored.end().and_then(|end| Keys::Transactional.first_from(end));
        let Ok(range) = KeyRange::new(start, end) else { continue };
        let is_recovery = bypass.began_ts == Bypass::of_recovery().began_ts;
        if !is_recovery && !has_version_up_to(view, &stored, scan.since)? {
            let (kind, key, value) =
                (ChangeKind::DeleteRange.into(), range.start().clone(), end_key(&range));
            deletions.push(Change { kind, key, value, ..Change::default() });
        } else if is_recovery || !bypass.is_open {
            // An open record is no reason to fail. It covers a single deletion, which has either
            // not happened yet or happened before those versions.
            return Err(StorageError::Refused(format!(
                "keys from {} on may have been lost or deleted without a commit after timestamp \
                 {}, by an unsafe recovery or a range deletion: watch again with a snapshot",
                display_key(range.start()),
                scan.since.0
            )));
        }
    }
    Ok(deletions)
}

/// Whether a put or a deletion in the range has committed at `ts` or before.
fn has_version_up_to(
    view: &KvSnapshot,
    range: &KeyRange,
    ts: Timestamp,
) -> Result<bool, StorageError> {
    let (start, end) = bounds(range);
    let mut records = view.iter_uncached(Cf::Write, start, end);
    records.seek_to_first();
    while records.valid()? {
        let (stored, commit_ts) = key::parts(records.key())?;
        if commit_ts <= ts && Write::decode(stored, records.value())?.0.changes_data() {
            return Ok(true);
        }
        records.next();
    }
    Ok(false)
}
