//! The target of a request: its region, and the client's view of that region. A wire context flows
//! in and is checked, and views of the region flow out.

use bytes::Bytes;
use esker_model::{Epoch, LogIndex, PeerId, Region, RegionId, StoreId, Term};
use esker_raftstore::{ReadStart, RequestContext, RequestError, WriteTag};
use esker_rpc::proto::kvrpcpb::{Context, Requester};

use crate::keys::KeyLayout;
use crate::{Storage, StorageError};

/// Which region a request is for.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    pub region: RegionId,
    pub context: RequestContext,
    /// How the keys of the request are stored.
    pub layout: KeyLayout,
    /// For a stale read, which asks no leader: the log index that the replica must have applied.
    pub stale: Option<LogIndex>,
    /// For a read at a timestamp: a point in time such that any later confirmation of the leader is
    /// valid for the read.
    pub start: Option<ReadStart>,
}

/// The context of a request from this store to a region's leader.
pub(crate) fn context_of(region: RegionId, epoch: Epoch) -> Context {
    Context { region_id: region.0, region_epoch: Some(epoch.into()), ..Context::default() }
}

/// The context of a request that the store has already checked, or makes for itself. It may use the
/// locks of every owner.
pub(crate) fn maintenance_context(region: RegionId, epoch: Epoch) -> Context {
    Context { requester: Requester::Maintenance.into(), ..context_of(region, epoch) }
}

impl Storage {
    /// Checks that a request is meant for this store, and returns its target. Every request begins
    /// with this.
    ///
    /// # Errors
    /// If the request is for another cluster or store, or has no valid epoch.
    pub fn target(&self, context: Option<&Context>) -> Result<Target, StorageError> {
        let layout = KeyLayout::of(context);
        let Some(context) = context else {
            // Without a context, the request names no region either.
            return Err(RequestError::RegionNotFound(RegionId(0)).into());
        };
        self.check_cluster(Some(context))?;
        let here = self.shared.store.store_id();
        if let Some(asked) = context.peer.map(|peer| StoreId(peer.store_id))
            && asked.0 != 0
            && asked != here
        {
            return Err(RequestError::StoreNotMatch { asked, actual: here }.into());
        }
        let region = RegionId(context.region_id);
        let Some(epoch) = context.region_epoch else {
            // A client that knows no epoch gets the region's descriptor.
            let known = self.shared.store.delegates().get(region).map(|known| known.descriptor());
            return Err(match known {
                Some(known) => {
                    let current = vec![(*known).clone()];
                    RequestError::EpochNotMatch { region, current }.into()
                }
                None => RequestError::RegionNotFound(region).into(),
            });
        };
        let context = RequestContext {
            epoch: epoch.try_into()?,
            peer: context.peer.filter(|peer| peer.id != 0).map(|peer| PeerId(peer.id)),
            term: (context.term != 0).then_some(Term(context.term)),
            replica_read: context.replica_read,
            tag: context.write_tag.map(|tag| WriteTag {
                client: tag.client,
                sequence: tag.sequence,
                horizon: LogIndex(tag.horizon),
                now_s: self.now_s(),
            }),
            uses_reserve: false,
        };
        Ok(Target { region, context, layout, stale: None, start: None })
    }

    /// Checks that a request is not for another cluster. Most clients leave the cluster's id out.
    pub(crate) fn check_cluster(&self, context: Option<&Context>) -> Result<(), StorageError> {
        match (context.map_or(0, |context| context.cluster_id), self.shared.cluster_id) {
            (asked, here) if asked != 0 && asked != here => {
                Err(StorageError::OtherCluster { asked, here })
            }
            _ => Ok(()),
        }
    }
}

/// Checks that a region holds a key, before the key is read in a view of it.
pub(crate) fn check_key(region: &Region, key: &Bytes) -> Result<(), StorageError> {
    if region.contains(key) {
        return Ok(());
    }
    let (region, key, range) = (region.id, key.clone(), region.range.clone());
    Err(RequestError::KeyNotInRegion { region, key, range }.into())
}
