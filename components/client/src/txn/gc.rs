//! The client's part of garbage collection. The stores remove the versions.
//!
//! A client only requests a safe point. Placement's leader publishes it to the stores when it has
//! resolved the locks up to it, by [`TxnClient::resolve_for_gc`]. The leader waits for live
//! transactions, so [`TxnClient::gc`] ends them first.

pub(super) mod holds;

use std::time::Duration;

use esker_model::{KeyRange, Timestamp};
use esker_rpc::convert::key_range;
use esker_rpc::proto::kvrpcpb::{LockInfo, Requester};
use tokio::time::{sleep, timeout};

use super::TxnClient;
use super::inspect::MAX_LOCKS_PER_PAGE;
use super::resolve::{Purpose, Resolution, Resolved, TxnStatus};
use crate::error::ClientError;
use crate::kv::Cursor;
use crate::range::IntoKeyRange;

/// How often [`TxnClient::gc`] asks whether its safe point is published.
const PUBLICATION_POLL: Duration = Duration::from_millis(200);

/// The result of a garbage collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Collected {
    /// The safe point before.
    pub previous: Timestamp,
    /// The safe point now. It never moves back.
    pub safe_point: Timestamp,
    /// The barrier or service that kept the safe point below the requested one, as placement
    /// describes it.
    pub held_by: Option<String>,
    /// The locks that had to be resolved first.
    pub locks: Resolved,
}

impl TxnClient {
    /// Lets the stores remove the versions that no snapshot at `safe_point` or later can see. They
    /// do so in the background. Transactions that began before it are rolled back, unless they
    /// have committed. The call may be repeated after any error.
    ///
    /// # Errors
    /// `Refused` for a point in the future, at which nothing could be read any more.
    pub async fn gc(&self, safe_point: Timestamp) -> Result<Collected, ClientError> {
        let (placement, now) = (self.kv.placement(), self.timestamp().await?);
        if safe_point > now {
            return Err(ClientError::refused(
                format!("the safe point was not moved to {}", safe_point.0),
                format!("that is in the future; choose one up to {}", now.0),
            ));
        }
        let state = placement.calls().gc_state().await?;
        let (mut point, mut held_by) = (safe_point, None);
        if safe_point.0 > state.txn_safe_point {
            (point, held_by) = match placement.calls().advance_txn_safe_point(safe_point).await {
                Ok(moved) => moved,
                // Automatic collection or another caller may have passed it meanwhile.
                Err(_) if placement.calls().gc_state().await?.txn_safe_point >= point.0 => {
                    (point, None)
                }
                Err(error) => return Err(error),
            };
        }
        let previous = Timestamp(state.gc_safe_point);
        let mut done =
            Collected { previous, safe_point: previous, held_by, locks: Resolved::default() };
        if point > previous {
            done.locks = self.resolve_locks(point).await?;
            done.safe_point = match placement.calls().advance_gc_safe_point(point).await {
                Ok(moved) => moved,
                Err(error) => {
                    let passed = Timestamp(placement.calls().gc_state().await?.gc_safe_point);
                    if passed < point {
                        return Err(error);
                    }
                    passed
                }
            };
            let published = async {
                while placement.calls().gc_safe_point().await.is_ok_and(|known| known < point.0) {
                    sleep(PUBLICATION_POLL).await;
                }
            };
            // The request is durable, and placement carries it out without this client.
            let _ = timeout(self.kv.deadline, published).await;
        }
        Ok(done)
    }

    /// For placement's GC worker. Resolves the locks of transactions that began at `up_to` or before,
    /// in all regions. Live transactions are left alone, unless they began before `evict_before`.
    /// Returns the start of the oldest that was left.
    #[doc(hidden)]
    pub async fn resolve_for_gc(
        &self,
        up_to: Timestamp,
        evict_before: Timestamp,
    ) -> Result<Option<Timestamp>, ClientError> {
        let mut scan = Cursor::new(KeyRange::all(), false);
        let mut oldest_live = None;
        while let Some(locks) = self.next_locks(&mut scan, up_to, MAX_LOCKS_PER_PAGE).await? {
            let ranges = range_locks(&locks);
            let (overdue, recent) =
                locks.into_iter().partition(|lock| lock.lock_version < evict_before.0);
            let mut resolution = self.resolve(overdue, Purpose::Evict).await?;
            resolution.extend(self.resolve(recent, Purpose::Write).await?);
            rewind(&mut scan, &ranges, &resolution);
            let live = resolution.iter().filter(|resolution| {
                matches!(resolution.txn_status, TxnStatus::Alive | TxnStatus::Later)
            });
            oldest_live = live
                .map(|resolution| Timestamp(resolution.lock.lock_version))
                .chain(oldest_live)
                .min();
        }
        Ok(oldest_live)
    }

    /// Ends every transaction that began at `up_to` or before and has a lock, in all regions and keyspaces. Those
    /// that have not committed are rolled back, *also if they are alive*. It needs the right to move the safe point.
    pub async fn resolve_locks(&self, up_to: Timestamp) -> Result<Resolved, ClientError> {
        let all = Cursor::new(KeyRange::all(), false);
        self.clone().on_behalf_of(Requester::Maintenance).sweep(all, up_to, Purpose::Evict).await
    }

    /// Resolves the locks of a range, as a writer that met them would. The
    /// locks of live transactions stay.
    #[doc(hidden)]
    pub async fn resolve_abandoned(
        &self,
        range: impl IntoKeyRange,
    ) -> Result<Resolved, ClientError> {
        let scan = Cursor::new(range.into_key_range()?, false);
        self.sweep(scan, self.timestamp().await?, Purpose::Write).await
    }

    async fn sweep(
        &self,
        mut scan: Cursor,
        up_to: Timestamp,
        purpose: Purpose,
    ) -> Result<Resolved, ClientError> {
        let mut resolved = Resolved::default();
        while let Some(locks) = self.next_locks(&mut scan, up_to, MAX_LOCKS_PER_PAGE).await? {
            let ranges = range_locks(&locks);
            let resolutions = self.resolve(locks, purpose).await?;
            rewind(&mut scan, &ranges, &resolutions);
            resolutions.iter().for_each(|resolution| resolved.count(resolution));
        }
        Ok(resolved)
    }
}

/// The transaction and the range of each range lock, in key order.
fn range_locks(locks: &[LockInfo]) -> Vec<(u64, KeyRange)> {
    let range = |lock: &LockInfo| key_range(lock.key.clone(), lock.range_end.clone()?).ok();
    locks.iter().filter_map(|lock| Some((lock.lock_version, range(lock)?))).collect()
}

/// Makes a scan search the range locks again that have just been ended. Each was ended through its
/// first key, so a part may remain if its region was split meanwhile.
fn rewind(scan: &mut Cursor, ranges: &[(u64, KeyRange)], resolutions: &[Resolution]) {
    for (start_ts, range) in ranges {
        let has_ended = |it: &Resolution| {
            it.lock.lock_version == *start_ts
                && !matches!(it.txn_status, TxnStatus::Alive | TxnStatus::Later)
        };
        if resolutions.iter().any(has_ended) {
            scan.left = Some(scan.left.as_ref().map_or(range.clone(), |left| left.spanning(range)));
        }
    }
}
