//! Views of a region's data for a [`Target`], and the confirmation that makes them linearizable.
//!
//! A leader takes its view under its lease, and a quorum then confirms that it still led when the request
//! arrived. The confirmation begins before the data is read, so the two overlap.

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::{LogIndex, Timestamp};
use esker_raftstore::{Confirmation, Leaseholder, RegionSnapshot, RequestError};

use crate::target::{Target, check_key};
use crate::{Storage, StorageError};

impl Storage {
    /// The value of one key of the region, linearizable.
    pub(crate) async fn value(
        &self,
        target: Target,
        cf: Cf,
        key: &Bytes,
    ) -> Result<Option<Vec<u8>>, StorageError> {
        if let Some((found, holder)) =
            self.store().lease_get(target.region, &target.context, cf, key)
        {
            self.begin_confirmation(&target, Some(holder)).wait(self.store()).await?;
            return Ok(found?);
        }
        // Box this rare, large future. Otherwise it would enlarge the future of every get.
        let view = Box::pin(self.view(target)).await?;
        check_key(view.descriptor(), key)?;
        Ok(view.get(cf, key)?)
    }

    /// A view of the region's data, which is linearizable unless the target is stale.
    pub(crate) async fn view(&self, target: Target) -> Result<RegionSnapshot, StorageError> {
        let (view, holder) = self.unconfirmed_view(target).await?;
        self.begin_confirmation(&target, holder).wait(self.store()).await?;
        Ok(view)
    }

    /// A view of the region's data. If it comes with a leaseholder, nothing that depends on the view may be
    /// shown until [`begin_confirmation`](Self::begin_confirmation) or a write in the view's term has succeeded.
    pub(crate) async fn unconfirmed_view(
        &self,
        target: Target,
    ) -> Result<(RegionSnapshot, Option<Leaseholder>), StorageError> {
        if let Some(index) = target.stale {
            return Ok((self.stale_view(&target, index)?, None));
        }
        if let Some((view, holder)) = self.store().lease_snapshot(target.region, &target.context) {
            return Ok((view, Some(holder)));
        }
        Ok((self.store().snapshot(target.region, target.context).await?, None))
    }

    /// Begins to confirm the leaseholder of a view, if the view has one.
    pub(crate) fn begin_confirmation(
        &self,
        target: &Target,
        holder: Option<Leaseholder>,
    ) -> Confirmation {
        holder.map_or_default(|holder| {
            let start = target.start.unwrap_or_else(|| self.store().read_start());
            self.store().confirm(holder, start)
        })
    }

    /// This replica's own data, if it has applied the entry `index` and its store has not failed.
    fn stale_view(&self, target: &Target, index: LogIndex) -> Result<RegionSnapshot, RequestError> {
        let (store, region) = (self.store(), target.region);
        if store.failure().is_set() {
            return Err(RequestError::Stopped { store: store.store_id(), region });
        }
        let replica = store.delegates().get(region).ok_or(RequestError::RegionNotFound(region))?;
        match replica.view_here(store.engine()) {
            Some((view, applied))
                if index <= applied
                    && view.descriptor().epoch.is_same_range(target.context.epoch) =>
            {
                Ok(view)
            }
            _ => {
                let (peer, safe_ts) = (replica.peer(), Timestamp::ZERO);
                Err(RequestError::DataIsNotReady { region, peer, safe_ts })
            }
        }
    }
}
