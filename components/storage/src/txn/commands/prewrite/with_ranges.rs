//! A prewrite that deletes or locks ranges beside its keys. `ranges::prewrite` has the cases of a range.

use esker_model::Timestamp;
use esker_raftstore::RequestError;
use esker_rpc::proto::kvrpcpb::PrewriteResponse;

use super::Prewrite;
use super::request::refused;
use crate::target::Target;
use crate::txn::key::Key;
use crate::txn::ranges::RangeWrites;
use crate::txn::scheduler::{CommandContext, Needs};
use crate::{Storage, StorageError};

pub(super) async fn prewrite(
    storage: &Storage,
    target: Target,
    (keys, prewrite): (Vec<Key>, Prewrite),
    mut ranges: RangeWrites,
    needs: Needs,
) -> Result<PrewriteResponse, StorageError> {
    // The primary's lock could not list a range, and a repeated request is recognised by a key.
    if prewrite.is_async {
        return Err(refused("a transaction with ranges cannot commit asynchronously"));
    }
    if prewrite.tries_one_phase && prewrite.changes.iter().all(|change| change.kind.is_none()) {
        return Err(refused("a one-phase commit with ranges must write or lock a key"));
    }
    // A required timestamp may be ahead of placement, so find out whether it is.
    if prewrite.requires_exact && prewrite.exact_commit_ts > Some(storage.txn().clock.issued()) {
        storage.fresh_timestamp(target.region).await?;
    }
    let bytes = needs.bytes + ranges.bytes();
    // Syncing `max_ts` also gives the region a bound on the versions that it has inherited.
    let needs = Needs { bytes, ranges: true, time: true, max_ts: true, ..needs };
    let decide = move |cx: CommandContext<'_>| {
        Ok((prewrite.decide_with_ranges(cx, &mut ranges)?, ranges.floor))
    };
    let outcome = storage.execute(target, keys, needs, decide).await;
    if matches!(outcome, Err(StorageError::Region(RequestError::ServerIsBusy { .. }))) {
        // The next attempt must know whether placement has passed that bound.
        storage.fresh_timestamps(1).await;
    }
    let (response, floor) = outcome?;
    // After this wait, the timestamp of a second phase is above every version that it deletes.
    let commit_ts = Timestamp(response.one_pc_commit_ts).max(floor.next());
    storage.commit_wait(target.region, commit_ts).await?;
    Ok(response)
}

impl Prewrite {
    fn decide_with_ranges(
        mut self,
        mut cx: CommandContext<'_>,
        ranges: &mut RangeWrites,
    ) -> Result<PrewriteResponse, StorageError> {
        let lock = self.lock.clone();
        if let Some(response) = self.as_committed(&cx, cx.keys)? {
            return Ok(response);
        }
        let errors = ranges.check(&cx, lock.start_ts)?;
        if !errors.is_empty() {
            return Ok(PrewriteResponse { errors, ..Default::default() });
        }
        let mut issued = cx.shared.clock.issued().max(lock.start_ts);
        if !self.requires_exact {
            issued = issued.max(self.exact_commit_ts.unwrap_or(lock.min_commit_ts.previous()));
            // Two phases cost less than one more tombstone over all that was deleted before.
            if ranges.has_dead_part {
                self.max_commit_ts = self.max_commit_ts.min(issued.next());
            }
        }
        if self.tries_one_phase {
            self.lock.min_commit_ts = lock.min_commit_ts.max(ranges.floor.next());
            self.deleted = ranges.deleted();
        }
        let response = self.decide(CommandContext { changes: &mut *cx.changes, ..cx })?;
        if response.errors.is_empty() {
            let commit_ts = Some(Timestamp(response.one_pc_commit_ts)).filter(|ts| ts.0 != 0);
            ranges.write(&mut cx, &lock, commit_ts, issued)?;
        }
        Ok(response)
    }
}
