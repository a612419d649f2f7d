//! Store loads: the replicas, leaders and bytes of each store. They are counted as the reports come
//! in, so that no scheduler has to scan all regions. Read and write rates are in [`super::flows`].

use std::collections::{BTreeMap, BTreeSet};

use esker_model::{RegionId, RegionReport, StoreId};

/// The replicas and leaders on one store, counted over the whole map. The sets are ordered, because
/// schedulers sample a different part of them each time.
#[derive(Clone, Debug, Default)]
pub struct StoreLoad {
    pub leaders: BTreeSet<RegionId>,
    pub replicas: BTreeSet<RegionId>,
    /// The total size of the replicas with data, as their leaders estimate it.
    pub size: u64,
    /// The total size of the regions that the store leads.
    pub led_size: u64,
    /// The number of replicas that their leaders report as not caught up.
    pub pending: usize,
}

/// The loads of all stores.
#[derive(Debug, Default)]
pub(super) struct Loads {
    stores: BTreeMap<StoreId, StoreLoad>,
}

impl Loads {
    pub fn get(&self, store: StoreId) -> Option<&StoreLoad> {
        self.stores.get(&store)
    }

    /// Counts a region that was not in the map.
    pub fn add(&mut self, report: &RegionReport) {
        let (id, size) = (report.region.id, report.approximate_size);
        for peer in &report.region.peers {
            let load = self.stores.entry(peer.store).or_default();
            load.replicas.insert(id);
            load.pending += usize::from(report.pending.contains(&peer.id));
            if !peer.witness {
                load.size = load.size.saturating_add(size);
            }
        }
        let load = self.stores.entry(report.leader.store).or_default();
        load.leaders.insert(id);
        load.led_size = load.led_size.saturating_add(size);
    }

    /// Subtracts what [`Loads::add`], and any later [`Loads::change`], counted for a region.
    pub fn remove(&mut self, report: &RegionReport) {
        let (id, size) = (report.region.id, report.approximate_size);
        for peer in &report.region.peers {
            if let Some(load) = self.stores.get_mut(&peer.store) {
                load.replicas.remove(&id);
                load.pending -= usize::from(report.pending.contains(&peer.id));
                if !peer.witness {
                    load.size = load.size.saturating_sub(size);
                }
            }
        }
        if let Some(load) = self.stores.get_mut(&report.leader.store) {
            load.leaders.remove(&id);
            load.led_size = load.led_size.saturating_sub(size);
        }
    }

    /// Updates the size of a region whose replicas, pending replicas and leader are unchanged.
    pub fn change(&mut self, report: &RegionReport, size_before: u64) {
        let size = report.approximate_size;
        if size == size_before {
            return;
        }
        let counted = |sum: u64| sum.saturating_sub(size_before).saturating_add(size);
        for peer in report.region.peers.iter().filter(|peer| !peer.witness) {
            if let Some(load) = self.stores.get_mut(&peer.store) {
                load.size = counted(load.size);
            }
        }
        if let Some(load) = self.stores.get_mut(&report.leader.store) {
            load.led_size = counted(load.led_size);
        }
    }
}
