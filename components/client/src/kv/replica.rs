//! Follower reads and stale reads. Any failure falls back to the leader.

use std::sync::Arc;
use std::time::Duration;

use esker_model::Peer;

use super::KvClient;
use super::cache::Route;
use super::deadline::Timeout;
use super::dedup::WriteState;
use super::request::RegionRequest;

/// How long a replica may be silent before the leader is asked instead.
const REPLICA_TIMEOUT: Duration = Duration::from_millis(500);

impl KvClient {
    /// Tries one replica once, preferring one in this process. With `replica_read` in its context
    /// the request goes to a follower, and with only `stale_read` to any replica. On any failure it
    /// returns `None`, and leaves `request` ready for the leader.
    pub(super) async fn try_replica_read<R: RegionRequest>(
        &self,
        route: &Route,
        key: &[u8],
        request: &mut R,
        timeout: Timeout,
    ) -> Option<R::Response> {
        let mut theirs = Box::new(request.clone());
        let context = request.context().as_mut()?;
        let skips_leader = std::mem::take(&mut context.replica_read);
        if std::mem::take(&mut context.stale_read) {
            theirs.context().as_mut()?.replica_read = false;
        }
        let region = &route.region;
        let serves = |peer: &&Peer| {
            !(skips_leader && peer.id == route.leader.id
                || region.has_witness_on(peer.store)
                || self.poll_unreachable(peer.store))
        };
        let mut peers: Vec<&Peer> = region.peers.iter().filter(serves).collect();
        let is_local = |peer: &&Peer| self.shared.local.contains_key(&peer.store);
        if peers.iter().any(is_local) {
            peers.retain(is_local);
        }
        if peers.is_empty() {
            return None;
        }
        let peer = *peers[rand::random_range(0..peers.len())];
        // This route is not cached, so a replica's failure does not change the cached leader.
        let route = Arc::new(Route::new(region.clone(), peer));
        let timeout = Timeout { silence: REPLICA_TIMEOUT.min(timeout.silence / 2), ..timeout };
        self.send(&route, key, theirs, timeout, &mut WriteState::default()).await.ok()
    }
}
