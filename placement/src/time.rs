//! The cluster's time, by which raw values expire.
//!
//! Readings of the nodes' wall clocks flow in. Milliseconds since 1970 flow out, to the stores. Once a leader has
//! chosen the time, it advances by the monotonic clock, which nobody can set. It steps only when most members of
//! placement, most of all nodes, and at least two clocks agree on another time. So no single clock moves it.
//!
//! It is not the time of timestamps. That one never goes back, so it stays ahead after a restore, a change of
//! leader or a small jump of the leader's clock, and values would expire early by it.

use esker_model::Time;

/// Clocks that differ by no more than this agree.
pub const MAX_SKEW_MS: u64 = 2_000;

/// What the nodes' wall clocks show at one moment. A node with both roles counts as a member only.
#[derive(Clone, Debug, Default)]
pub struct Clocks {
    /// Of the members that respond, the leader included.
    pub members: Vec<u64>,
    pub stores: Vec<u64>,
    /// Nodes whose clocks are not known yet, and are expected within seconds.
    pub awaited: usize,
}

impl Clocks {
    /// The time of the middle member, if enough clocks agree with it.
    fn agreed(&self) -> Option<u64> {
        let mut members = self.members.clone();
        members.sort_unstable();
        let middle = *members.get(members.len().checked_sub(1)? / 2)?;
        let agreeing =
            |clocks: &[u64]| clocks.iter().filter(|ms| ms.abs_diff(middle) <= MAX_SKEW_MS).count();
        let (of_members, of_stores) = (agreeing(&members), agreeing(&self.stores));
        let (of_all, all) =
            (of_members + of_stores, members.len() + self.stores.len() + self.awaited);
        (of_members * 2 > members.len() && of_all * 2 > all && of_all >= 2).then_some(middle)
    }

    /// The clock that is nearest to `ms`, once all are known.
    fn nearest(&self, ms: u64) -> Option<u64> {
        let known = self.members.iter().chain(&self.stores).copied();
        known.min_by_key(|clock| clock.abs_diff(ms)).filter(|_| self.awaited == 0)
    }
}

/// The time that one leader keeps.
#[derive(Debug, Default)]
pub struct ClusterTime {
    /// A moment of the monotonic clock, and the time at that moment.
    anchor: Option<(Time, u64)>,
}

impl ClusterTime {
    /// The time, or `None` while too few clocks are known to choose it.
    pub fn at(&self, now: Time) -> Option<u64> {
        self.anchor.map(|(since, ms)| ms.saturating_add(now.millis_since(since)))
    }

    /// Takes what the clocks show now. If they disagree when the time is first chosen, the one nearest to
    /// `inherited_ms`, an estimate from before this leader, is believed.
    pub fn observe(&mut self, now: Time, clocks: &Clocks, inherited_ms: u64) {
        let chosen = match self.at(now) {
            Some(ms) => clocks.agreed().filter(|agreed| agreed.abs_diff(ms) > MAX_SKEW_MS),
            None => clocks.agreed().or_else(|| clocks.nearest(inherited_ms)),
        };
        if let Some(ms) = chosen {
            self.anchor = Some((now, ms));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: u64 = 1_700_000_000_000;
    const FAST: u64 = NOON + 50_000;
    const SLOW: u64 = NOON - 7_200_000;
    const NOW: Time = Time(1);

    fn clocks(members: &[u64], stores: &[u64], awaited: usize) -> Clocks {
        Clocks { members: members.to_vec(), stores: stores.to_vec(), awaited }
    }

    #[test]
    fn a_new_leader_chooses_no_time_by_one_wrong_clock() {
        for (clocks, expected) in [
            (clocks(&[FAST, NOON, NOON], &[], 0), Some(NOON)),
            (clocks(&[SLOW, NOON, NOON], &[], 0), Some(NOON)),
            (clocks(&[SLOW, NOON], &[], 0), Some(NOON)),
            (clocks(&[FAST], &[NOON, NOON], 0), Some(NOON)),
            (clocks(&[NOON], &[FAST, FAST], 0), Some(NOON)),
            (clocks(&[NOON], &[NOON], 1), Some(NOON)),
            (clocks(&[FAST], &[], 2), None),
            (clocks(&[FAST], &[NOON], 1), None),
            // All nodes were switched off for a while.
            (clocks(&[FAST, FAST, NOON], &[], 0), Some(FAST)),
            (clocks(&[FAST], &[], 0), Some(FAST)),
        ] {
            let mut time = ClusterTime::default();
            time.observe(NOW, &clocks, NOON + 3_000);
            assert_eq!(time.at(NOW), expected, "{clocks:?}");
        }
    }

    #[test]
    fn time_steps_only_with_most_members_and_most_nodes() {
        for (later, expected) in [
            (clocks(&[FAST], &[], 0), NOON),
            (clocks(&[FAST], &[NOON], 0), NOON),
            (clocks(&[SLOW, NOON, NOON], &[], 0), NOON),
            (clocks(&[NOON], &[FAST, FAST], 0), NOON),
            (clocks(&[FAST, FAST, NOON], &[NOON, NOON], 0), NOON),
            (clocks(&[NOON + MAX_SKEW_MS; 3], &[], 0), NOON),
            (clocks(&[FAST], &[FAST, NOON], 0), FAST),
            (clocks(&[SLOW, SLOW, NOON], &[], 0), SLOW),
        ] {
            let mut time = ClusterTime::default();
            time.observe(NOW, &clocks(&[NOON], &[], 0), NOON);
            time.observe(NOW, &later, FAST);
            assert_eq!(time.at(NOW.plus_millis(70)), Some(expected + 70), "{later:?}");
        }
    }
}
