//! The hosts of stores, for finding the regions that the failure of one machine would stop.

use std::collections::{BTreeMap, BTreeSet};

use esker_model::labels::is_same;
use esker_model::{Region, Role, StoreId};
use esker_placement::map::{Store, StoreMap, StoreState};

/// The host of each store that has not left the cluster.
pub struct Hosts {
    names: BTreeMap<StoreId, String>,
    /// The number of distinct hosts.
    pub count: usize,
}

impl Hosts {
    pub fn of(stores: &StoreMap) -> Hosts {
        let present = stores.iter().filter(|it| it.descriptor.state != StoreState::Tombstone);
        let names: BTreeMap<_, _> = present
            .map(|store| (store.descriptor.id, name(store, stores.site().labels())))
            .collect();
        Hosts { count: names.values().collect::<BTreeSet<_>>().len(), names }
    }

    /// The host that has a majority of a region's voters, if there are other hosts and several voters.
    pub fn with_majority_of(&self, region: &Region) -> Option<&str> {
        if self.count < 2 || self.count == self.names.len() {
            return None;
        }
        let voters = region.peers.iter();
        let voters = voters.filter(|peer| matches!(peer.role, Role::Voter | Role::IncomingVoter));
        let hosts = || voters.clone().filter_map(|peer| self.names.get(&peer.store));
        let majority = (voters.clone().count() / 2 + 1).max(2);
        let has_majority = |host: &&String| hosts().filter(|it| it == host).count() >= majority;
        hosts().find(has_majority).map(String::as_str)
    }
}

/// The name of a store's host: its location labels if they include `host`, and otherwise the host
/// in its address.
fn name(store: &Store, location_labels: &[String]) -> String {
    let label = |key: &str| store.labels.iter().find(|label| is_same(&label.key, key));
    if label("host").is_some() && location_labels.iter().any(|key| is_same(key, "host")) {
        let labels = location_labels.iter().filter_map(|key| label(key));
        let labels: Vec<_> = labels.map(|it| format!("{}={}", it.key, it.value)).collect();
        return labels.join(",").to_ascii_lowercase();
    }
    match esker_rpc::channel::host(&store.descriptor.address) {
        "localhost" | "::1" => "127.0.0.1".to_owned(),
        host => host.to_ascii_lowercase(),
    }
}

#[cfg(test)]
mod tests {
    use esker_model::{Epoch, KeyRange, Peer, PeerId, RegionId, Time};
    use esker_placement::map::{Label, StoreDescriptor};

    use super::*;

    /// The host with a majority of these voters. Each store has an address and perhaps a host label.
    fn majority(stores: &[(&str, Option<&str>)], voters: &[u64]) -> Option<String> {
        let mut map = StoreMap::default();
        for (id, (address, host)) in (1..).zip(stores) {
            let labels = host.iter().map(|it| Label { key: "host".into(), value: (*it).into() });
            let store = StoreDescriptor {
                id: StoreId(id),
                address: (*address).to_owned(),
                labels: labels.collect(),
                ..Default::default()
            };
            map.put(store, Time::default());
        }
        let region = Region {
            id: RegionId(9),
            range: KeyRange::all(),
            epoch: Epoch::FIRST,
            peers: voters.iter().map(|id| Peer::voter(PeerId(10 + id), StoreId(*id))).collect(),
        };
        Hosts::of(&map).with_majority_of(&region).map(str::to_owned)
    }

    #[test]
    fn a_majority_on_one_host_is_found_only_where_other_hosts_exist() {
        let stores = ["a:1", "A:2", "b:1", "c:1"].map(|address| (address, None));
        assert_eq!(majority(&stores, &[1, 2, 3]).as_deref(), Some("a"));
        assert_eq!(majority(&stores, &[1, 3, 4]), None);
        assert_eq!(majority(&stores, &[1]), None, "one voter is a choice of its own");
        assert_eq!(majority(&stores[..2], &[1, 2]), None, "there is no other host");
        let pods = [("a:1", Some("x")), ("b:1", Some("x")), ("c:1", Some("y"))];
        assert_eq!(majority(&pods, &[1, 2, 3]).as_deref(), Some("host=x"));
    }
}
