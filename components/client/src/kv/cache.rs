//! The region cache. Routes flow in from placement and from region errors, and are looked up by
//! key. No two routes overlap, and there are at most [`MAX_CACHED_REGIONS`].

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use esker_model::{KeyRange, Peer, Region, StoreId};
use parking_lot::RwLock;
use tokio::time::Instant;

use super::MAX_ELECTION_TIME;

/// The most regions in the cache.
pub const MAX_CACHED_REGIONS: usize = 1 << 16;

/// A region and the peer to send its requests to.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Route {
    pub(crate) region: Region,
    pub(crate) leader: Peer,
    /// The number of consecutive unreachable peers since the last lookup at placement.
    failures: usize,
    /// When a peer first said that the region has no leader, and when one last did.
    leaderless: Option<(Instant, Instant)>,
}

impl Route {
    pub(super) fn new(region: Region, leader: Peer) -> Self {
        Route { region, leader, failures: 0, leaderless: None }
    }

    /// Whether the leader is among the region's cached peers. A leader named by another peer may
    /// have joined since.
    fn names_own_peer(&self) -> bool {
        self.region.peer(self.leader.id).is_some()
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.region.contains(key)
    }

    /// Whether keys just below `bound` belong to the region. An empty bound is above all keys.
    pub(super) fn contains_below(&self, bound: &[u8]) -> bool {
        self.region.range.contains_below((!bound.is_empty()).then_some(bound))
    }
}

/// Routes by start key. No two overlap.
#[derive(Default)]
pub(super) struct RegionCache {
    routes: RwLock<BTreeMap<Bytes, Arc<Route>>>,
}

impl RegionCache {
    /// The region that holds a key.
    pub(super) fn get(&self, key: &[u8]) -> Option<Arc<Route>> {
        let routes = self.routes.read();
        let (_, route) =
            routes.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        route.contains(key).then(|| Arc::clone(route))
    }

    /// The region that holds the keys just below a bound.
    pub(super) fn get_below(&self, bound: &[u8]) -> Option<Arc<Route>> {
        let routes = self.routes.read();
        let route = if bound.is_empty() {
            routes.values().next_back()?
        } else {
            routes.range::<[u8], _>((Bound::Unbounded, Bound::Excluded(bound))).next_back()?.1
        };
        route.contains_below(bound).then(|| Arc::clone(route))
    }

    /// Caches a region, and evicts all regions that it overlaps. A view older than the cached one
    /// is ignored, because responses may arrive out of order.
    pub(super) fn insert(&self, route: Route) -> Arc<Route> {
        let route = Arc::new(route);
        let mut routes = self.routes.write();
        let replaced = overlapping(&routes, &route.region.range);
        let stale = replaced.iter().any(|start| {
            let known = &routes[start];
            known.region.id == route.region.id
                && (known.region.epoch.version > route.region.epoch.version
                    || known.region.epoch.conf_ver > route.region.epoch.conf_ver)
        });
        if stale {
            return route;
        }
        for start in replaced {
            routes.remove(&start);
        }
        if routes.len() >= MAX_CACHED_REGIONS {
            // Evict the entry that is cheapest to find. If it is needed again, it is looked up
            // again.
            routes.pop_first();
        }
        debug_assert!(overlapping(&routes, &route.region.range).is_empty(), "routes overlap");
        assert!(routes.len() < MAX_CACHED_REGIONS, "the region cache exceeds its bound");
        routes.insert(route.region.range.start().clone(), Arc::clone(&route));
        route
    }

    /// Forgets a route, unless a newer route has taken its place.
    pub(super) fn remove(&self, route: &Arc<Route>) {
        let mut routes = self.routes.write();
        let start = route.region.range.start();
        if routes.get(start).is_some_and(|known| Arc::ptr_eq(known, route)) {
            routes.remove(start);
        }
    }

    /// Sends a region's requests to another of its peers, unless the route has changed meanwhile.
    pub(super) fn set_leader(&self, route: &Arc<Route>, leader: Peer) {
        self.replace(route, Route::new(route.region.clone(), leader));
    }

    /// Turns to the region's next peer, because one is unreachable. Returns true once all peers
    /// have been tried, and the caller should ask placement.
    #[must_use]
    pub(super) fn try_next_peer(
        &self,
        route: &Arc<Route>,
        unreachable: impl Fn(StoreId) -> bool,
    ) -> bool {
        let failures = (route.failures + 1) % route.region.peers.len().max(1);
        let leader = next_peer(route, unreachable);
        self.replace(route, Route { leader, failures, ..Route::clone(route) });
        failures == 0 || !route.names_own_peer()
    }

    /// Turns to the region's next peer, because one knows no reachable leader. The peers learn the
    /// result of an election before placement does, and placement may be holding an election
    /// itself. Returns true once this has lasted longer than an election, and the caller should ask
    /// placement.
    #[must_use]
    pub(super) fn await_leader(
        &self,
        route: &Arc<Route>,
        now: Instant,
        unreachable: impl Fn(StoreId) -> bool,
    ) -> bool {
        let since = match route.leaderless {
            Some((since, last)) if now < last + MAX_ELECTION_TIME => since,
            _ => now,
        };
        let is_overdue = now >= since + MAX_ELECTION_TIME || !route.names_own_peer();
        let (leader, leaderless) =
            (next_peer(route, unreachable), (!is_overdue).then_some((since, now)));
        self.replace(route, Route { leader, failures: 0, leaderless, ..Route::clone(route) });
        is_overdue
    }

    /// Forgets the route of a region, whichever peer it names, unless the region has changed meanwhile.
    pub(super) fn remove_region(&self, region: &Region) {
        let mut routes = self.routes.write();
        if routes.get(region.range.start()).is_some_and(|known| known.region == *region) {
            routes.remove(region.range.start());
        }
    }

    /// Changes a route, unless it has changed meanwhile.
    fn replace(&self, route: &Arc<Route>, by: Route) {
        debug_assert_eq!(by.region, route.region, "a replaced route keeps its region");
        let mut routes = self.routes.write();
        if let Some(known) = routes.get_mut(route.region.range.start())
            && Arc::ptr_eq(known, route)
        {
            *known = Arc::new(by);
        }
    }
}

/// The peer after the one just tried, skipping unreachable stores if possible.
fn next_peer(route: &Route, unreachable: impl Fn(StoreId) -> bool) -> Peer {
    let peers = &route.region.peers;
    let next =
        peers.iter().position(|peer| peer.id == route.leader.id).map_or(0, |asked| asked + 1);
    let in_turn = || peers.iter().cycle().skip(next).take(peers.len()).copied();
    in_turn().find(|peer| !unreachable(peer.store)).or(in_turn().next()).unwrap_or(route.leader)
}

/// The start keys of all known regions that overlap this range.
fn overlapping(routes: &BTreeMap<Bytes, Arc<Route>>, range: &KeyRange) -> Vec<Bytes> {
    let end = range.end().map_or(Bound::Unbounded, |end| Bound::Excluded(end.as_ref()));
    routes
        .range::<[u8], _>((Bound::Unbounded, end))
        .rev()
        // Walk down from the end, and stop at the first region that lies wholly below the range.
        .take_while(|(_, known)| known.region.range.is_above(range.start()))
        .map(|(start, _)| start.clone())
        .collect()
}

#[cfg(test)]
mod tests {
    use esker_model::{Epoch, PeerId, RegionId};
    use esker_rpc::convert::bound;

    use super::*;

    fn route(id: u64, start: &'static str, end: &'static str, version: u64) -> Route {
        let region = Region {
            id: RegionId(id),
            range: KeyRange::new(Bytes::from(start), bound(Bytes::from(end))).expect("a range"),
            epoch: Epoch { conf_ver: 1, version },
            peers: Vec::new(),
        };
        Route::new(region, Peer::voter(PeerId(id * 10), StoreId(1)))
    }

    fn id(route: Option<Arc<Route>>) -> Option<u64> {
        route.map(|route| route.region.id.0)
    }

    #[test]
    fn a_key_belongs_to_the_region_that_starts_at_or_before_it() {
        let cache = RegionCache::default();
        cache.insert(route(1, "", "g", 1));
        cache.insert(route(3, "m", "", 1));
        assert_eq!(id(cache.get(b"")), Some(1));
        assert_eq!(id(cache.get(b"f")), Some(1));
        assert_eq!(id(cache.get(b"g")), None, "the range between the two is not known");
        assert_eq!(id(cache.get(b"m")), Some(3));
        assert_eq!(id(cache.get(b"zzz")), Some(3));
    }

    #[test]
    fn a_bound_belongs_to_the_region_that_ends_at_or_after_it() {
        let cache = RegionCache::default();
        cache.insert(route(1, "", "g", 1));
        cache.insert(route(3, "m", "", 1));
        assert_eq!(id(cache.get_below(b"g")), Some(1));
        assert_eq!(id(cache.get_below(b"h")), None);
        assert_eq!(id(cache.get_below(b"m")), None);
        assert_eq!(id(cache.get_below(b"n")), Some(3));
        assert_eq!(id(cache.get_below(b"")), Some(3), "no bound is above all keys");
    }

    #[test]
    fn a_new_region_takes_the_place_of_all_that_it_overlaps() {
        let cache = RegionCache::default();
        for (region, start, end) in [(1, "", "d"), (2, "d", "h"), (3, "h", "p"), (4, "p", "")] {
            cache.insert(route(region, start, end, 1));
        }
        cache.insert(route(9, "f", "j", 2));
        assert_eq!(id(cache.get(b"a")), Some(1));
        assert_eq!(id(cache.get(b"e")), None, "a part of region 2 is gone with it");
        assert_eq!(id(cache.get(b"f")), Some(9));
        assert_eq!(id(cache.get(b"k")), None);
        assert_eq!(id(cache.get(b"q")), Some(4));
        cache.insert(route(10, "", "", 3));
        assert_eq!(id(cache.get(b"q")), Some(10));
    }

    #[test]
    fn an_older_epoch_does_not_replace_a_cached_region() {
        let cache = RegionCache::default();
        cache.insert(route(1, "", "g", 5));
        cache.insert(route(1, "", "", 4));
        assert_eq!(id(cache.get(b"x")), None);
        let known = cache.get(b"a").expect("known");
        assert_eq!(known.region.epoch.version, 5);
    }

    #[test]
    fn a_late_response_neither_removes_nor_redirects_a_newer_route() {
        let cache = RegionCache::default();
        let old = cache.insert(route(1, "", "", 1));
        cache.insert(route(1, "", "", 2));
        cache.remove(&old);
        cache.set_leader(&old, Peer::voter(PeerId(99), StoreId(1)));
        let known = cache.get(b"a").expect("still known");
        assert_eq!((known.region.epoch.version, known.leader.id), (2, PeerId(10)));
    }

    #[test]
    fn while_a_region_elects_its_peers_are_asked_in_turn_and_not_those_on_lost_stores() {
        let cache = RegionCache::default();
        let mut region = route(1, "", "", 1);
        region.region.peers = (1..=3).map(|id| Peer::voter(PeerId(id), StoreId(id))).collect();
        region.leader = region.region.peers[0];
        cache.insert(region);
        let lost = |store: StoreId| store == StoreId(1);
        let asked = || cache.get(b"a").map(|route| route.leader.store.0);
        let mut now = Instant::now();
        assert!(!cache.try_next_peer(&cache.get(b"a").expect("known"), lost));
        for expected in [2, 3, 2, 3, 2, 3] {
            assert_eq!(asked(), Some(expected));
            assert!(!cache.await_leader(&cache.get(b"a").expect("known"), now, lost));
            now += MAX_ELECTION_TIME / 10;
        }
        // Much later there is another election.
        now += MAX_ELECTION_TIME;
        assert!(!cache.await_leader(&cache.get(b"a").expect("known"), now, lost));
        assert_eq!(asked(), Some(3));
        // This election does not end.
        for turn in 1..=10 {
            now += MAX_ELECTION_TIME / 10;
            let is_overdue = cache.await_leader(&cache.get(b"a").expect("still known"), now, lost);
            assert_eq!(is_overdue, turn == 10, "placement may know of other peers");
        }
        assert!(asked().is_some(), "placement may be down");
    }
}
