//! Closed timestamps: the timestamp up to which a replica can be read without its leader.
//!
//! Once a second, a store **closes** one timestamp for all regions that it leads. It gets the
//! timestamp from placement, and prepares as it would for a read of all keys at that timestamp. It
//! then has a quorum confirm its leaders, and records the commit index of each region. A replica
//! that has applied up to that index has the locks or versions of every transaction that commits at
//! or before the timestamp:
//!
//! - A two-phase commit had all its locks before it got its commit timestamp, which was earlier.
//! - Every commit timestamp computed from now on is higher, even under later leaders, which ask
//!   placement.
//!
//! The other stores poll for closed timestamps once a second, and receive only the regions that
//! have changed. So a quiescent region costs no message, no log entry and no worker time. It is not
//! even checked: see [`LeaderWatch`].

mod incoming;
mod outgoing;
mod safe_ts;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use esker_model::{KeyRange, LogIndex, PeerId, StoreId, Timestamp};
use esker_raftstore::config::RETRY_TIMEOUT;
use esker_raftstore::{LeaderWatch, ReadDelegate, RequestError};
use esker_rpc::proto::kvrpcpb::*;
use futures_util::future::join_all;
use parking_lot::{Mutex, RwLock};
use tokio::time::{sleep, timeout};

use self::incoming::Incoming;
use self::outgoing::Outgoing;
pub(crate) use self::safe_ts::store_safe_ts;
use super::lock_table::Span;
use crate::target::Target;
use crate::{Storage, StorageError};

/// The pause between two rounds.
const CLOSE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a round waits for memory locks. A region that still has one is left out of the round.
const LOCK_TABLE_TIMEOUT: Duration = Duration::from_millis(200);

/// The number of rounds between two checks for regions that have left the store, whose state is
/// then dropped.
const ROUNDS_BETWEEN_PRUNES: u64 = 60;

#[derive(Default)]
pub(super) struct ClosedTsTracker {
    watch: Mutex<LeaderWatch>,
    outgoing: Mutex<Outgoing>,
    /// Keyed by the store that closed the timestamp, which may be this one.
    incoming: RwLock<HashMap<StoreId, Incoming>>,
    safe_ts: safe_ts::Cache,
}

impl ClosedTsTracker {
    /// The timestamp up to which this replica can be read, and the log index that a view needs for
    /// it.
    fn of(&self, replica: &ReadDelegate) -> (Timestamp, LogIndex) {
        let (region, applied) = (replica.descriptor(), replica.position().applied());
        let incoming = self.incoming.read();
        let reached = incoming.values().filter_map(|incoming| incoming.reached(&region, applied));
        let (ts, index) = reached.max().unwrap_or_default();
        assert!(index <= applied, "{ts:?} is readable only at {index:?}, after {applied:?}");
        (ts, index)
    }
}

impl Storage {
    /// Closes timestamps, and fetches those that other stores have closed. Never completes.
    pub(crate) async fn close_timestamps(&self) {
        let (watch, mut pruned) = (&self.txn().closed.watch, [0; 2]);
        for round in 1..=u64::MAX {
            if self.detect_transactions() {
                self.prune_volatile_locks();
                let mut leaders = watch.lock().leaders(self.store().delegates());
                let here = self.store().store_id();
                leaders.retain(|store| *store != here);
                let own = async {
                    // If placement is down, nothing is closed until it is back.
                    self.close().await;
                    self.fetch_closed(here).await;
                };
                tokio::join!(
                    own,
                    join_all(leaders.into_iter().map(|store| self.fetch_closed(store)))
                );
                if round % ROUNDS_BETWEEN_PRUNES == 0 {
                    // Prune twice after a change, because other stores report the change later.
                    let successions = watch.lock().successions();
                    if successions != pruned[0] {
                        self.prune();
                    }
                    pruned = [pruned[1], successions];
                }
            }
            sleep(CLOSE_INTERVAL).await;
        }
    }

    async fn close(&self) {
        let Some(ts) = self.fresh_timestamps(1).await else { return };
        let lock_table = &self.txn().lock_table;
        let _ = timeout(
            LOCK_TABLE_TIMEOUT,
            lock_table.before_read(ts, Span::Ranges(&[KeyRange::all()])),
        )
        .await;
        let unapplied: Vec<_> = lock_table.unapplied(ts).into_iter().map(|(key, _)| key).collect();
        let closed = &self.txn().closed;
        let leaders = closed.watch.lock().awake_leaders(self.store().delegates());
        let start = self.store().confirm_leaders(leaders).await;
        let mut watch = closed.watch.lock();
        let updates = watch.poll(self.store(), start, &unapplied);
        closed.outgoing.lock().close(ts, updates);
    }

    async fn fetch_closed(&self, store: StoreId) {
        let incoming = &self.txn().closed.incoming;
        let known_ts = incoming.read().get(&store).map_or(0, |incoming| incoming.ts().0);
        let request = ClosedTimestampsRequest {
            context: None,
            store_id: self.store().store_id().0,
            known_ts,
        };
        if let Ok(Ok(response)) = timeout(RETRY_TIMEOUT, self.call_store(store, request)).await
            && response.region_error.is_none()
        {
            let applied = |region| {
                self.store().delegates().get(region).map(|known| known.position().applied())
            };
            incoming.write().entry(store).or_default().take(response, applied);
        }
    }

    fn prune(&self) {
        let is_here = |region| self.store().delegates().get(region).is_some();
        self.txn().closed.incoming.write().retain(|_, incoming| incoming.prune(is_here));
        self.forget_synced();
    }

    /// Points `target` at this replica's own data for a stale read at `ts`, and returns the
    /// replica's id. Returns `None` if the replica can serve the read as leader, or is not on this
    /// store. The read is then an ordinary one.
    ///
    /// # Errors
    /// If the timestamp is not closed for this replica.
    pub(super) fn route_stale_read(
        &self,
        target: &mut Target,
        ts: Timestamp,
    ) -> Result<Option<PeerId>, RequestError> {
        let replica = self.store().delegates().get(target.region);
        let now = self.store().clock().now();
        let Some(replica) = replica.filter(|replica| !replica.holds_lease(now)) else {
            return Ok(None);
        };
        let (region, peer) = (replica.descriptor(), replica.peer());
        if !region.epoch.is_same_range(target.context.epoch) {
            return Err(RequestError::EpochNotMatch {
                region: region.id,
                current: vec![(*region).clone()],
            });
        }
        if region.has_witness_on(self.store().store_id()) {
            return Err(RequestError::IsWitness(region.id));
        }
        let (safe_ts, index) = self.txn().closed.of(&replica);
        // If the range has changed meanwhile, the closed timestamp may not apply to it.
        let is_same = Arc::ptr_eq(&region, &replica.descriptor());
        if ts > safe_ts || !is_same {
            return if replica.leads() {
                Ok(None)
            } else {
                Err(RequestError::DataIsNotReady { region: region.id, peer, safe_ts })
            };
        }
        target.stale = Some(index);
        Ok(Some(peer))
    }
}

/// Serves another store's request for this store's closed timestamps.
pub(crate) async fn closed_timestamps(
    storage: &Storage,
    request: ClosedTimestampsRequest,
) -> Result<ClosedTimestampsResponse, StorageError> {
    storage.txn().set_used();
    Ok(storage
        .txn()
        .closed
        .outgoing
        .lock()
        .since(Timestamp(request.known_ts), StoreId(request.store_id)))
}
