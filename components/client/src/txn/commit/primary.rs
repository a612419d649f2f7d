//! The commit point of a two-phase commit: the primary's lock becomes a version.
//!
//! The reads are validated at the timestamp of each attempt, while all locks are held. A reader that
//! meets a lock pushes the commit past its own timestamp, and the attempt then fails. Busy readers
//! would do so during every validation, so after the first push the primary is pinned.

use std::collections::BTreeSet;

use bytes::Bytes;
use esker_model::Timestamp;
use esker_mutants::bug;
use esker_rpc::proto::kvrpcpb::{CommitRequest, CommitRole};
use tokio::time::Instant;

use super::{Commit, Progress};
use crate::error::{ClientError, waited_since};
use crate::kv::{At, RegionRequest, Route, WriteState, unknown};
use crate::txn::failure;

/// The most keys that are committed in one request with the primary. They must fit in one log
/// entry, which holds 200 keys. Otherwise the primary could commit although the request reports an
/// error for a later key.
const MAX_KEYS_WITH_PRIMARY: usize = 128;

/// The most validations of one commit. Only a cluster that cannot pin a primary needs more than two.
const MAX_VALIDATIONS: u32 = 8;

const PUSHED: &str = "readers kept moving the commit behind their reads";

impl Commit<'_> {
    /// Commits the primary, and keys of its region with it. Leaves the others in `progress`.
    pub(super) async fn commit_primary(
        &mut self,
        progress: &mut Progress,
    ) -> Result<Timestamp, ClientError> {
        let (started, mut validations) = (Instant::now(), 0);
        let stamped_at = self.exact.filter(|_| !self.stamped.is_empty());
        loop {
            // Take a fresh timestamp, and never the one to which a reader has pushed the lock,
            // which may be ahead of placement.
            let commit = match stamped_at {
                Some(commit) => commit,
                None => self.client.timestamp().await?.max(progress.commit),
            };
            if self.reads.is_some() && !bug!(CommitInTwoPhasesWithoutValidation) {
                validations += 1;
                self.validate(commit, true).await?;
            }
            if self.try_commit(commit, progress).await? {
                return Ok(commit);
            }
            if stamped_at.is_some() || validations == MAX_VALIDATIONS {
                return Err(self.gave_up(PUSHED));
            }
            if self.reads.is_some() && self.stores_validate() && !self.is_pinned {
                self.pin().await?;
            } else if started.elapsed() >= self.client.kv.deadline {
                let (key, waited) = (self.primary.clone(), waited_since(started));
                let (call, reason) = (CommitRequest::CALL, PUSHED.into());
                return Err(ClientError::Deadline { call, key, waited, reason });
            }
        }
    }

    /// Returns false if a reader has pushed the commit past this timestamp.
    async fn try_commit(
        &self,
        commit: Timestamp,
        progress: &mut Progress,
    ) -> Result<bool, ClientError> {
        let (call, primary, kv) = (CommitRequest::CALL, &self.primary, &self.client.kv);
        let keys_in = |route: &Route| -> Vec<Bytes> {
            let held = kv.keys_in::<CommitRequest>(route);
            let is_near = |key: &&Bytes| held.as_ref().is_some_and(|held| held.contains(key));
            let others = self.mutations.iter().map(|mutation| &mutation.key);
            let near = others.filter(|key| *key != primary).filter(is_near);
            [primary].into_iter().chain(near.take(MAX_KEYS_WITH_PRIMARY)).cloned().collect()
        };
        let request = |route: &Route| CommitRequest {
            keys: keys_in(route),
            commit_role: CommitRole::Primary.into(),
            ..self.second_phase(commit, false)
        };
        let (routing_key, mut state) =
            (kv.routing_key::<CommitRequest>(primary), WriteState::default());
        let sent = kv.call_region_with_state(At::Key, &routing_key, primary, request, &mut state);
        let error = match sent.await {
            Err(error) => error,
            Ok((route, response)) => match response.error {
                None => {
                    let done: BTreeSet<Bytes> = keys_in(&route).into_iter().collect();
                    progress.written.retain(|key| !done.contains(key));
                    return Ok(true);
                }
                // The lock is gone, so a lost attempt can no longer commit. But one may have
                // committed already, and its version may have been collected since.
                Some(error) if error.txn_lock_not_found.is_some() => {
                    let error = failure(call, primary, *error);
                    if state.unknown().is_none() || self.is_above_safe_point(commit).await {
                        return Err(error);
                    }
                    error
                }
                // A reader has pushed the minimum commit timestamp past its read, so lost
                // attempts fail too.
                Some(error) if error.commit_ts_expired.is_some() => return Ok(false),
                Some(error) => failure(call, primary, *error),
            },
        };
        Err(if state.unknown().is_some() { unknown(call, primary, error) } else { error })
    }

    /// Whether it is certain that no version at this timestamp has been collected.
    async fn is_above_safe_point(&self, commit: Timestamp) -> bool {
        self.client.gc_safe_point().await.is_ok_and(|safe_point| safe_point < commit)
    }
}
