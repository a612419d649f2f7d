//! The ownership filter for watches. Each poll's response is checked against the table that is
//! current when it is sent. So a session needs no table of its own, and a waiting poll holds none.

use std::sync::Arc;

use bytes::Bytes;
use esker_model::KeyRange;
use esker_raftstore::config::RETRY_TIMEOUT;
use esker_rpc::convert::key_range;
use esker_rpc::feed::Keys;
use esker_rpc::ownership::Ownership;
use esker_rpc::proto::feedpb::{Change, ChangeKind, FeedRequest, FeedResponse};
use tokio::time::timeout;
use tonic::Status;

use super::check::{Check, Effect, Form, Obstacle, Reach, foreign};
use super::{Admission, Tables, parts_outside};
use crate::{Cluster, Storage};

/// The range of one watch, and the keyspace that it belongs to.
pub(crate) struct FeedFilter {
    tables: Arc<Tables>,
    cluster: Arc<dyn Cluster>,
    keys: Keys,
    bounds: (Bytes, Bytes),
    keyspace: Option<u32>,
}

fn status(obstacle: Obstacle) -> Status {
    obstacle
        .into_error()
        .map_or_else(|refusal| refusal, |busy| Status::unavailable(busy.to_string()))
}

impl Storage {
    /// Checks that a session's caller may watch its range, and returns the filter of its responses.
    pub(crate) async fn admit_feed(&self, request: &FeedRequest) -> Result<FeedFilter, Status> {
        let filter = FeedFilter {
            tables: Arc::clone(&self.shared.ownership),
            cluster: Arc::clone(&self.shared.cluster),
            keys: Keys::of(request),
            bounds: (request.start_key.clone(), request.end_key.clone()),
            keyspace: request.keyspace_id,
        };
        self.await_admission(|table| filter.check(table)).await.map_err(status)?;
        Ok(filter)
    }
}

impl FeedFilter {
    fn check(&self, table: &Ownership) -> Result<Reach, Obstacle> {
        let reach = self.keyspace.map_or(Ok(Reach::Plain), |id| Reach::of_keyspace(table, id))?;
        let form = if self.keys == Keys::Raw { Form::StoredRaw } else { Form::Transactional };
        let check = Check { table, form, effect: Effect::Read(None), reach, is_restore: false };
        let (start, end) = &self.bounds;
        // Refuse a range that belongs entirely to another owner, because the watch would never
        // deliver anything.
        if let Some(range) = form.stored_range(start, end)
            && check.own_parts(&range).is_empty()
            && let Some(owner) = table.owners_in(self.keys, &range).next()
            && !owner.shares_range(self.keys)
        {
            return Err(foreign("the range", owner));
        }
        check.range((start, end), || Ok(KeyRange::all())).map(|()| reach)
    }

    /// Removes the changes and locks of other owners from a poll's response.
    ///
    /// # Errors
    /// If the range has been fenced, or the keyspace disabled, since the watch began.
    pub fn apply(&self, response: &mut FeedResponse) -> Result<(), Status> {
        let admission = self.tables.admit(|table| self.check(table)).map_err(status)?;
        self.resolve_locks(response.locks.iter().map(|lock| lock.key.clone()).collect());
        response.locks.retain(|lock| admission.owns(Keys::Transactional, &lock.key));
        for update in &mut response.updates {
            update.scanned_to.take_if(|key| !admission.owns(self.keys, key));
            let is_own = |change: &Change| {
                change.kind() != ChangeKind::DeleteRange && admission.owns(self.keys, &change.key)
            };
            if update.changes.iter().all(is_own) {
                continue;
            }
            for change in std::mem::take(&mut update.changes) {
                if change.kind() == ChangeKind::DeleteRange {
                    update.changes.extend(self.own_deletions(&admission, &change));
                } else if is_own(&change) {
                    update.changes.push(change);
                }
            }
        }
        Ok(())
    }

    /// The parts of a range deletion that concern the watch's own keys.
    fn own_deletions(&self, admission: &Admission, deletion: &Change) -> Vec<Change> {
        let Ok(range) = key_range(deletion.key.clone(), deletion.value.clone()) else {
            return Vec::new();
        };
        let stored = self.keys.stored_range(&range);
        let foreign = admission.foreign_ranges(self.keys, &stored);
        let part = |part: KeyRange| {
            let key = self.keys.first_from(part.start())?;
            let value = part.end().and_then(|end| self.keys.first_from(end)).unwrap_or_default();
            Some(Change { key, value, ..deletion.clone() })
        };
        parts_outside(&stored, &foreign).into_iter().filter_map(part).collect()
    }

    /// Resolves abandoned locks in the background, because they hold back the watch's resolved
    /// timestamp. The client cannot do so if a lock belongs to another owner, or if the client is
    /// read-only. Locks that are skipped here are reported again by a later poll.
    fn resolve_locks(&self, keys: Vec<Bytes>) {
        if !keys.is_empty()
            && let Ok(permit) = Arc::clone(&self.tables.resolving).try_acquire_owned()
        {
            let cluster = Arc::clone(&self.cluster);
            tokio::spawn(metrics::scoped(async move {
                for key in keys {
                    let _ = timeout(RETRY_TIMEOUT, cluster.resolve_abandoned(key)).await;
                }
                drop(permit);
            }));
        }
    }
}
