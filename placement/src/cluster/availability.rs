//! The availability of a region: whether enough of its replicas are live. Metrics and the console
//! share this definition.

use esker_model::{Peer, RegionReport, ReplicaCounts, Role};

use crate::map::StoreHealth;
use crate::schedule::View;

/// How many of a region's replicas are live.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Availability {
    /// The region has as many live replicas as it should.
    Whole,
    /// A majority of its voters is live, but it has fewer live replicas than it should.
    UnderReplicated,
    /// No majority of its voters is live.
    Unavailable,
}

impl View<'_> {
    /// A region's availability, judged by the stores' heartbeats and the region's last report. A
    /// region that has a majority but no leader appears in [`MapFaults`](super::MapFaults) instead.
    pub fn availability(&self, report: &RegionReport) -> Availability {
        let is_live = |peer: &Peer| {
            !matches!(self.health(peer.store), StoreHealth::Down | StoreHealth::Gone)
                && !self.is_silent(peer.store)
                && report.down.iter().all(|down| down.peer != peer.id)
        };
        // The voters of the old and of the new configuration, which differ only in a joint one.
        let voters_in = |peer: &Peer| {
            [Role::DemotingVoter, Role::IncomingVoter]
                .map(|joint| usize::from(peer.role == Role::Voter || peer.role == joint))
        };
        let (mut voters, mut live_voters, mut live) = ([0; 2], [0; 2], 0);
        for peer in &report.region.peers {
            let lives = usize::from(is_live(peer));
            live += lives;
            for (half, votes) in voters_in(peer).into_iter().enumerate() {
                voters[half] += votes;
                live_voters[half] += votes * lives;
            }
        }
        if (0..2).any(|half| 2 * live_voters[half] <= voters[half]) {
            return Availability::Unavailable;
        }
        let ReplicaCounts { voters, learners, witnesses } =
            self.config.wanted(&report.region.range);
        if live < voters + learners + witnesses {
            Availability::UnderReplicated
        } else {
            Availability::Whole
        }
    }
}

#[cfg(test)]
mod tests {
    use esker_model::{StoreId, Time};

    use super::*;
    use crate::cluster::Cluster;
    use crate::map::StoreStats;
    use crate::operator::OperatorLimits;
    use crate::schedule::ScheduleConfig;
    use crate::testing::{report, stores};

    #[test]
    fn a_region_is_judged_by_its_live_replicas() {
        let began = Time::from_millis(1_000_000);
        let (config, limits) = (ScheduleConfig::default(), OperatorLimits::default());
        let mut cluster = Cluster::new(stores(5, began), config, limits);
        let now = began.plus_millis(cluster.config.stores.disconnected_after_ms);
        for store in [1, 2, 3].map(StoreId) {
            cluster.stores.heartbeat(store, StoreStats::default(), now, 1).unwrap();
        }
        let of = |voters: &[u64]| {
            cluster.view(now).availability(&report(1, "", "").voters(voters).build())
        };
        assert_eq!(of(&[1, 2, 3]), Availability::Whole);
        assert_eq!(of(&[1, 2]), Availability::UnderReplicated);
        assert_eq!(of(&[1, 2, 4]), Availability::UnderReplicated);
        assert_eq!(of(&[1, 4, 5]), Availability::Unavailable);
        assert_eq!(of(&[1, 2, 4, 5]), Availability::Unavailable);
    }
}
