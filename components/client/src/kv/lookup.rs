//! Region lookups. A key flows in, and the route of its region flows out: from the cache, or else from
//! placement.
//!
//! A lookup takes one of [`LOOKUP_PERMITS`], and then checks the cache again. So thousands of
//! requests that miss the same few regions share the results of the first lookups. A stalled lookup
//! cannot block the others, because each proceeds without a permit after [`MAX_PERMIT_WAIT`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::cache::Route;
use super::{Failure, KvClient, Retry, Wait};
use crate::error::{ClientError, ErrorKind, show};
use crate::placement::RegionInfo;

/// The most concurrent lookups of a client and its clones. It is enough for lookups of different
/// regions to overlap.
pub(super) const LOOKUP_PERMITS: usize = 64;
/// The most concurrent background lookups. Further regions are looked up when their peers fail
/// again.
const MAX_REFRESHES: usize = 256;
/// How long a lookup waits for a permit. This is longer than placement usually takes. A permit is
/// held much longer if placement does not know the region, or if the caller has stopped polling its
/// request.
const MAX_PERMIT_WAIT: Duration = Duration::from_millis(100);

/// Longer than any key or region boundary, so that this many `0xff` bytes sort above all of them.
const ABOVE_ALL_KEYS_BYTES: usize = 10 << 10;

/// How a key selects a region.
#[derive(Clone, Copy, Debug)]
pub(crate) enum At {
    /// The region that holds the key.
    Key,
    /// The region that holds the keys just below the key. An empty key is above all keys.
    Below,
}

impl KvClient {
    /// The region that holds a key. It has no deadline of its own: see
    /// [`Attempts::with_lookup_deadline`](super::Attempts::with_lookup_deadline).
    pub(super) async fn route(&self, key: &Bytes) -> Result<Arc<Route>, Failure> {
        match self.cached_route(At::Key, key) {
            Some(route) => Ok(route),
            None => self.look_up(At::Key, key).await,
        }
    }

    pub(super) fn cached_route(&self, at: At, key: &[u8]) -> Option<Arc<Route>> {
        match at {
            At::Key => self.shared.cache.get(key),
            At::Below => self.shared.cache.get_below(key),
        }
    }

    /// Looks up a region after a cache miss.
    ///
    /// A rare lookup must not make every request's future as large. Its type is erased too, or a
    /// program that spawns a transaction would exceed the compiler's recursion limit.
    pub(super) fn look_up<'a>(
        &'a self,
        at: At,
        key: &'a Bytes,
    ) -> BoxFuture<'a, Result<Arc<Route>, Failure>> {
        Box::pin(async move {
            let _permit =
                tokio::time::timeout(MAX_PERMIT_WAIT, self.shared.lookups.acquire()).await;
            match self.cached_route(at, key) {
                Some(route) => Ok(route),
                None => self.ask_placement(at, key).await,
            }
        })
    }

    async fn ask_placement(&self, at: At, key: &Bytes) -> Result<Arc<Route>, Failure> {
        let asked = match at {
            At::Below if key.is_empty() => Bytes::from_static(&[0xff; ABOVE_ALL_KEYS_BYTES]),
            At::Key | At::Below => key.clone(),
        };
        let mut found = self.shared.placement.calls().region_by_key(asked.clone()).await?;
        if matches!(at, At::Below)
            && found.as_ref().is_some_and(|found| *found.region.range.start() == asked)
        {
            found = self.shared.placement.calls().previous_region(asked.clone()).await?;
        }
        let route = self.cache_route(found, &asked)?;
        let is_wanted = match at {
            At::Key => route.contains(key),
            // A split or a merge may have happened between the two lookups.
            At::Below => route.contains_below(key),
        };
        if is_wanted { Ok(route) } else { Err(again("placement's regions were changing".into())) }
    }

    fn cache_route(&self, found: Option<RegionInfo>, key: &[u8]) -> Result<Arc<Route>, Failure> {
        let Some(found) = found else {
            let message =
                format!("no region holds key {}: the cluster is not bootstrapped yet", show(key));
            let (kind, key) = (ErrorKind::Unavailable, Some(Bytes::copy_from_slice(key)));
            return Err(Failure::Final(ClientError::Other { kind, message, key }));
        };
        // If placement knows no leader, try any peer, because the peers learn of a new leader
        // first.
        let Some(leader) = found.leader.or_else(|| found.region.peers.first().cloned()) else {
            return Err(again(format!("region {} has no peers yet", found.region.id)));
        };
        Ok(self.insert_route(Route::new(found.region, leader)))
    }

    /// Caches a route, and the addresses of its stores.
    pub(super) fn insert_route(&self, route: Route) -> Arc<Route> {
        let stores = route.region.peers.iter().map(|peer| peer.store);
        self.shared
            .placement
            .calls()
            .prefetch_stores(stores.filter(|id| !self.shared.local.contains_key(id)));
        self.shared.cache.insert(route)
    }

    /// Looks up, in the background, a region whose peers have named no leader. The old route stays
    /// in use meanwhile, because the peers may recover before placement does.
    pub(super) fn refresh_route(&self, route: &Arc<Route>) {
        let mut refreshing = self.shared.refreshing.lock();
        if refreshing.len() == MAX_REFRESHES || !refreshing.insert(route.region.id) {
            return;
        }
        let (client, route) = (self.clone(), Arc::clone(route));
        tokio::spawn(metrics::scoped(async move {
            let key = route.region.range.start();
            let found = client.shared.placement.calls().region_by_key(key.clone()).await;
            if !matches!(found, Err(ClientError::PlacementUnreachable { .. })) {
                // Remove the old route first, because a region has an older epoch after an unsafe
                // recovery.
                client.shared.cache.remove_region(&route.region);
                let _ = found.map(|found| client.cache_route(found, key));
            }
            client.shared.refreshing.lock().remove(&route.region.id);
        }));
    }
}

fn again(reason: String) -> Failure {
    Failure::Again(Retry { wait: Wait::Backoff, reason })
}
