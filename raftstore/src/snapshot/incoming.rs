//! A peer's incoming snapshot, from its arrival until it is installed, and the message that
//! accompanies an outgoing one.

use bytes::Bytes;
use esker_model::RegionId;
use esker_raft::{Group, LogIndex, Message, MessageBody, PeerId, SnapshotMeta};

use crate::apply::decode_snapshot;
use crate::envelope::Consensus;
use crate::error::StoreError;
use crate::log::reader::GroupLog;
use crate::message::ApplyTask;
use crate::snapshot::{ReceivedSnapshot, RegionSnapshotSource};

/// A peer's incoming snapshot. There is at most one at a time.
pub struct IncomingSnapshot {
    region: RegionId,
    incoming: Incoming,
}

/// The stage of an incoming snapshot. While one is being installed, the worker refuses others.
enum Incoming {
    Nothing,
    /// The files are on disk, and the group is deciding whether it wants them. It decides within
    /// the same call of the worker, and the files are then installed or deleted.
    Received(ReceivedSnapshot),
    /// The group accepted the snapshot, and the worker has not yet heard that it is installed.
    /// Meanwhile the engine may hold none of the region's data, so nothing is read from it.
    Installing,
}

impl IncomingSnapshot {
    pub fn new(region: RegionId) -> Self {
        IncomingSnapshot { region, incoming: Incoming::Nothing }
    }

    pub fn is_installing(&self) -> bool {
        matches!(self.incoming, Incoming::Installing)
    }

    /// Records a snapshot whose files are on this store's disk.
    pub fn received(&mut self, files: ReceivedSnapshot) {
        let before = std::mem::replace(&mut self.incoming, Incoming::Received(files));
        if let Incoming::Received(earlier) = before {
            earlier.discard();
        }
    }

    /// Deletes the files of a received snapshot that the group ignored.
    pub fn drop_unused(&mut self) {
        if let Incoming::Received(unused) = &self.incoming {
            unused.discard();
            self.incoming = Incoming::Nothing;
        }
    }

    /// Returns the task that installs the received snapshot, which the group has accepted.
    pub fn install(
        &mut self,
        generation: u64,
        meta: SnapshotMeta,
        data: Bytes,
    ) -> Result<ApplyTask, StoreError> {
        let region = self.region;
        let corrupt = |why: String| StoreError::Corrupt {
            what: format!("a snapshot of region {region}"),
            why,
        };
        let (descriptor, dedup) = decode_snapshot(data).map_err(corrupt)?;
        let Incoming::Received(files) = std::mem::replace(&mut self.incoming, Incoming::Installing)
        else {
            return Err(corrupt("its files are not here".into()));
        };
        Ok(ApplyTask::Install {
            region,
            generation,
            meta,
            descriptor,
            dedup: Box::new(dedup),
            files,
        })
    }

    /// Records that the snapshot has been installed.
    pub fn installed(&mut self) {
        self.incoming = Incoming::Nothing;
    }
}

/// The message that accompanies a snapshot to a follower.
pub fn message(group: &Group<GroupLog>, to: PeerId, taken: &RegionSnapshotSource) -> Consensus {
    let message = Message {
        group: group.identity().group,
        from: group.id(),
        to,
        term: group.term(),
        body: MessageBody::InstallSnapshot {
            meta: Box::new(taken.meta.clone()),
            data: taken.data.clone(),
        },
    };
    let creates = Some(taken.descriptor.range.clone());
    Consensus { message, applied: LogIndex(0), creates, short_timeout: None }
}
