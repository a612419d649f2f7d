//! The floor of a range: an upper bound on the timestamps of its versions.
//!
//! A deletion is blind, but it must commit above every version in its range. Otherwise the writer of a
//! later version could have read a row that the deletion had already removed. A fresh timestamp is not
//! enough, because a computed commit timestamp may be ahead of placement.
//!
//! A store knows the newest version that it has applied. It has not seen those that it found at its
//! start or received in a snapshot, but they are at most [`MAX_AHEAD_MS`] ahead of that moment. The
//! same holds from the moment at which it began to lead the region, whatever other regions receive.
//! Until placement has passed one of these bounds, a small range is read, and a large one must wait.

use esker_engine::Cf;
use esker_model::{KeyRange, Timestamp};
use esker_raftstore::RequestError;
use esker_raftstore::state::bounds;
use parking_lot::Mutex;

use crate::txn::clock::MAX_AHEAD_MS;
use crate::txn::key;
use crate::txn::scheduler::CommandContext;
use crate::{Storage, StorageError};

/// The most versions that are read for one range, under its region's latch. Beyond this the request
/// is refused as busy, and its client repeats it.
const MAX_READ_VERSIONS: usize = 1 << 14;

/// A number of snapshots, and a bound on the versions that the store's start and those snapshots brought.
#[derive(Default)]
pub(in crate::txn) struct Floor(Mutex<Option<(u64, Timestamp)>>);

impl Storage {
    /// Takes a new bound if the store has started or received a snapshot since the last one.
    pub(in crate::txn) async fn refresh_floor(&self) {
        let (known, snapshots) = (&self.txn().floor.0, self.store().delegates().snapshots());
        if known.lock().is_none_or(|(covered, _)| covered != snapshots)
            && let Some(now) = self.fresh_timestamps(1).await
        {
            *known.lock() = Some((snapshots, Timestamp::new(now.physical() + MAX_AHEAD_MS, 0)));
        }
    }

    /// The floor of a stored range, in a view that was taken before this call.
    pub(super) fn floor(
        &self,
        cx: &CommandContext<'_>,
        range: &KeyRange,
    ) -> Result<Timestamp, StorageError> {
        let (delegates, known) = (self.store().delegates(), *self.txn().floor.0.lock());
        let bound = match known {
            Some((covered, bound)) if covered == delegates.snapshots() => bound,
            _ => Timestamp::MAX,
        };
        let bound = bound.min(cx.recent.inherited);
        if bound <= self.txn().clock.issued() {
            return Ok(bound.max(delegates.newest_version()));
        }
        let ((start, end), mut newest) = (bounds(range), Timestamp::ZERO);
        let mut records = cx.reader.0.iter_uncached(Cf::Write, start, end);
        records.seek_to_first();
        for _ in 0..=MAX_READ_VERSIONS {
            if !records.valid()? {
                return Ok(newest);
            }
            newest = newest.max(key::parts(records.key())?.1);
            records.next();
        }
        let reason = "a region deletes a large range only a few seconds after it has changed \
                      its leader or its bounds: try again";
        Err(RequestError::ServerIsBusy { reason: reason.into() }.into())
    }
}
