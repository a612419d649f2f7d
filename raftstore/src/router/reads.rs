//! Reads on the caller's thread: a read under the leader's lease, and the
//! [confirmation](crate::read::confirm) that makes it linearizable.
//!
//! The two steps are separate, so that the caller can work on the data while a round is in flight,
//! or skip the round if a write or an earlier round proves the same thing.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use esker_engine::Cf;
use esker_model::{Feature, RegionId, Term};
use tokio::sync::oneshot;

use super::StoreHandle;
use super::request::{Read, Request, count_read};
use crate::error::RequestError;
use crate::message::RequestContext;
use crate::read::{Lookup, ReadDelegate, ReadMode, ReadStart, RegionSnapshot};

/// A replica that held a lease in a term, and served a read under it.
#[derive(Clone, Debug)]
pub struct Leaseholder {
    pub(crate) delegate: Arc<ReadDelegate>,
    pub(crate) term: Term,
}

impl Leaseholder {
    /// The term of the lease.
    pub fn term(&self) -> Term {
        self.term
    }
}

/// A confirmation in progress. Nothing that was read under the lease may be returned before it
/// succeeds.
#[must_use = "a read is linearizable only after its confirmation"]
#[derive(Debug, Default)]
pub struct Confirmation(Option<(Leaseholder, Option<oneshot::Receiver<()>>)>);

impl Confirmation {
    /// Waits for the round, and falls back to ReadIndex if that does not confirm the leader.
    ///
    /// # Errors
    /// If the replica no longer leads in that term, or cannot reach a majority.
    pub async fn wait(self, store: &StoreHandle) -> Result<(), RequestError> {
        let Some((holder, round)) = self.0 else { return Ok(()) };
        if let Some(round) = round
            && round.await.is_ok()
        {
            count_read(ReadMode::Quorum);
            return Ok(());
        }
        let region = holder.delegate.descriptor();
        let context = RequestContext { epoch: region.epoch, ..RequestContext::default() };
        let read = Request::new(store, region.id, Read { context, may_use_lease: false });
        // This path is rare and its future is large, so box it to keep the future of every read
        // small.
        let view = Box::pin(read).await?;
        if view.term() != Some(holder.term) {
            return Err(RequestError::StaleCommand(region.id));
        }
        Ok(())
    }
}

impl StoreHandle {
    /// Applies the cluster setting `lease-reads`.
    pub fn set_lease_reads(&self, is_on: bool) {
        self.lease_reads.store(is_on, Relaxed);
    }

    fn may_begin_rounds(&self) -> bool {
        self.features.allows(Feature::QuorumReads)
    }

    /// Marks the beginning of a read, in the mode that the cluster has chosen.
    pub fn read_start(&self) -> ReadStart {
        let trusts_leases = self.lease_reads.load(Relaxed) || !self.may_begin_rounds();
        self.read_start_in(if trusts_leases { ReadMode::Lease } else { ReadMode::Quorum })
    }

    /// Marks the beginning of a read in this mode. [`ReadMode::Quorum`] needs [`Feature::QuorumReads`].
    pub fn read_start_in(&self, mode: ReadMode) -> ReadStart {
        self.confirmer.read_start(mode)
    }

    /// This store's replica of a region, if it holds the lease right now.
    pub fn leaseholder(&self, region: RegionId) -> Option<Leaseholder> {
        let now = self.clock.now();
        let delegate = self.lease_delegate(region)?;
        Some(Leaseholder { term: delegate.lease_term(now)?, delegate })
    }

    /// A view of the region under its lease, which must then be [confirmed](Self::confirm). `None`
    /// without a lease. In that case [`snapshot`](Self::snapshot) returns the data, or the reason
    /// why it cannot.
    pub fn lease_snapshot(
        &self,
        region: RegionId,
        context: &RequestContext,
    ) -> Option<(RegionSnapshot, Leaseholder)> {
        if self.failure.is_set() {
            return None;
        }
        let view = self.delegates.lease_read(&self.kv, region, context, self.clock.now())?;
        let holder = Leaseholder { delegate: view.delegate().clone(), term: view.term()? };
        Some((view, holder))
    }

    /// The value of one key under the region's lease, which must then be
    /// [confirmed](Self::confirm). `None` without a lease, or if the key is not in the region.
    pub fn lease_get(
        &self,
        region: RegionId,
        context: &RequestContext,
        cf: Cf,
        key: &[u8],
    ) -> Option<(Lookup, Leaseholder)> {
        let now = self.clock.now();
        let delegate = self.lease_delegate(region).filter(|_| !context.replica_read)?;
        let (value, term) = delegate.lease_get(|| self.kv.get(cf, key), key, context, now)?;
        Some((value, Leaseholder { delegate, term }))
    }

    /// Whether the leaseholder is already known to have still led at `start`.
    pub(super) fn has_confirmed(&self, holder: &Leaseholder, start: ReadStart) -> bool {
        // Evidence from a later term would say nothing about the leaders in between.
        self.confirmer.is_confirmed(&holder.delegate, start)
            && holder.delegate.last_lease_term() == holder.term
    }

    /// Begins to confirm that the leaseholder still led at `start`, which is any moment after the request
    /// arrived. It must have held the lease after the request arrived, too.
    pub fn confirm(&self, holder: Leaseholder, start: ReadStart) -> Confirmation {
        if self.has_confirmed(&holder, start) {
            count_read(start.mode);
            return Confirmation(None);
        }
        // In lease mode, use ReadIndex instead of a round, because its heartbeat also renews the
        // lease.
        let round = (start.mode == ReadMode::Quorum)
            .then(|| self.confirmer.confirm(&holder.delegate, holder.term, start));
        Confirmation(Some((holder, round)))
    }

    /// Confirms these leaders and all quiescent ones in one round. Returns a point in time after
    /// the call began, for [`leads_since`](Self::leads_since) and
    /// [`LeaderWatch`](crate::LeaderWatch).
    pub async fn confirm_leaders(&self, leaders: Vec<Arc<ReadDelegate>>) -> ReadStart {
        let start = self.read_start();
        let unconfirmed = leaders.into_iter().filter(|it| !self.confirmer.is_confirmed(it, start));
        let (quiescent, awake): (Vec<_>, Vec<_>) =
            unconfirmed.partition(|it| it.has_quiescent_lease());
        let with_term = |it: Arc<ReadDelegate>| it.lease_term(start.time).map(|term| (it, term));
        let awake: Vec<_> = awake.into_iter().filter_map(with_term).collect();
        let suffices = start.mode == ReadMode::Lease && awake.is_empty() && quiescent.is_empty();
        if self.may_begin_rounds() && !suffices {
            // The channel only signals the end of the round.
            let _ = self.confirmer.confirm_store(&awake).await;
        }
        start
    }

    /// Whether this replica holds the lease, and has every write that was acknowledged before `start`.
    pub fn leads_since(&self, replica: &ReadDelegate, start: ReadStart) -> bool {
        !self.failure.is_set()
            && self.confirmer.is_confirmed(replica, start)
            && replica.holds_lease(self.clock.now())
    }
}
