//! The outbox, through which a store's messages and reports leave. It is a trait, because the
//! sockets are outside this crate.

use esker_model::{Peer, Region, RegionId, RegionReport, StoreId, Term};

use crate::envelope::Envelope;
use crate::snapshot::RegionSnapshotSource;
use crate::split::load::HotRegion;

/// Where messages and reports go. Called by workers and by the log writer: must not block.
pub trait Outbox: Send + Sync + 'static {
    /// To the store of the message's receiver. Messages may be lost; the consensus core sends again
    /// what matters.
    fn send(&self, message: Envelope);
    /// Sends several, in their order, and leaves `messages` empty.
    fn send_all(&self, messages: &mut Vec<Envelope>) {
        for message in messages.drain(..) {
            self.send(message);
        }
    }
    /// Streams a snapshot, which `message` announces, to the store of its receiver. The outcome
    /// comes back as `Event::SnapshotSent`.
    fn send_snapshot(&self, message: Envelope, source: RegionSnapshotSource);
    /// What the leader of a region reports to placement.
    fn report_region(&self, report: RegionReport);
    /// Regions as they are after a split, from the store of their leader.
    fn report_split(&self, regions: Vec<Region>);
    /// A region that this store leads has more data than a region is to have. Said again with each
    /// check of its size for as long as that is so.
    fn region_oversized(&self, _region: RegionId) {}
    /// A region that this store leads has most of its requests, and is to be split. Said again some
    /// time later if that is still so.
    fn region_hot(&self, _hot: HotRegion) {}
    /// A replica has long had no leader. It may have been removed, after all the members that it knows. Whoever
    /// knows others names them by [`StoreHandle::ask_for_membership`](crate::StoreHandle::ask_for_membership).
    /// Said again, ever more seldom.
    fn replica_may_be_stale(&self, _region: RegionId) {}
    /// A leader has contradicted an entry that is committed here, and the store stops. It must not start
    /// again by itself: it may have the only copy of acknowledged writes, which a snapshot would
    /// replace. This call alone may block.
    fn log_diverged(&self, _finding: &str) {}
    /// The leader of a region, in `term`, as this store's peer knows it. `here`: it is this peer.
    fn leadership(&self, region: RegionId, term: Term, leader: Option<Peer>, here: bool);
    /// Whether the cluster knows this store. Asked about stores that speak of a region without
    /// being known as members of it. An outbox that does not know yet finds out and returns `false`:
    /// what was refused in between is sent again. Without a placement driver, every store is known.
    fn knows_store(&self, _store: StoreId) -> bool {
        true
    }
    /// Whether it is certain that the cluster does not know a store, which `knows_store` has refused. A new store may
    /// speak before this one has heard of it, and that is no reason for a warning.
    fn is_confirmed_unknown(&self, _store: StoreId) -> bool {
        true
    }
}
