//! The outbox, through which a store's messages and reports leave. It is a trait, because the
//! sockets are outside this crate.

use esker_model::{Peer, Region, RegionId, RegionReport, StoreId, Term};

use crate::envelope::Envelope;
use crate::snapshot::RegionSnapshotSource;
use crate::split::load::HotRegion;

/// The destination of a store's messages and reports. Workers and the log writer call it, so it
/// must not block.
pub trait Outbox: Send + Sync + 'static {
    /// Sends a message to its receiver's store. Messages may be lost, because Raft resends what
    /// matters.
    fn send(&self, message: Envelope);
    /// Sends several messages in order, and leaves `messages` empty.
    fn send_all(&self, messages: &mut Vec<Envelope>) {
        for message in messages.drain(..) {
            self.send(message);
        }
    }
    /// Streams a snapshot, which `message` announces, to the store of its receiver. The outcome
    /// comes back as `Event::SnapshotSent`.
    fn send_snapshot(&self, message: Envelope, source: RegionSnapshotSource);
    /// Sends a region heartbeat to placement.
    fn report_region(&self, report: RegionReport);
    /// Reports the regions that result from a split. The store of their leader calls this.
    fn report_split(&self, regions: Vec<Region>);
    /// Reports that a region led by this store exceeds the maximum size. It is repeated at each
    /// size check for as long as that is so.
    fn region_oversized(&self, _region: RegionId) {}
    /// Reports that a region led by this store carries most of its requests, and should be split.
    /// It is repeated some time later if that is still so.
    fn region_hot(&self, _hot: HotRegion) {}
    /// Reports that a replica has had no leader for a long time. It may have been removed after all
    /// the members that it knows. An implementation that knows the current members passes them to
    /// [`StoreHandle::ask_for_membership`](crate::StoreHandle::ask_for_membership). It is repeated
    /// at growing intervals.
    fn replica_may_be_stale(&self, _region: RegionId) {}
    /// Reports that a leader has contradicted an entry that is committed here, so that the store
    /// stops. The store must not restart by itself: it may have the only copy of acknowledged
    /// writes, which a snapshot would replace. This is the only call that may block.
    fn log_diverged(&self, _finding: &str) {}
    /// Reports a region's leader in `term`, as this store's peer knows it. `here` is true if that
    /// peer is the leader.
    fn leadership(&self, region: RegionId, term: Term, leader: Option<Peer>, here: bool);
    /// Whether the cluster knows this store. It is asked about senders that are not known as
    /// members of their region. An outbox that does not know yet returns `false` and finds out, and
    /// the refused messages are resent. Without placement, every store is known.
    fn knows_store(&self, _store: StoreId) -> bool {
        true
    }
    /// Whether a store that `knows_store` refused is certainly unknown to the cluster. A new store
    /// may send messages before this one has heard of it, which is no reason for a warning.
    fn is_confirmed_unknown(&self, _store: StoreId) -> bool {
        true
    }
}
