//! The cluster time, which decides when raw values expire.
//!
//! The input is readings of the nodes' wall clocks. The output is a time in milliseconds since the
//! Unix epoch, which is sent to the stores. Once a leader has chosen the time, it advances with the
//! monotonic clock, which cannot be set. It jumps only when a majority of the placement members, a
//! majority of all nodes, and at least two clocks agree on a different time. A single wrong clock
//! therefore cannot move it.
//!
//! The cluster time is separate from the physical time in timestamps. Timestamps never go back, so
//! they stay ahead of real time after a restore, a leader change or a small jump of the leader's
//! clock. Values would expire early if they were measured by timestamps.

use esker_model::Time;

/// Two clocks agree if they differ by no more than this.
pub const MAX_SKEW_MS: u64 = 2_000;

/// The readings of the nodes' wall clocks at one moment. A node that is both a placement member and
/// a store counts only as a member.
#[derive(Clone, Debug, Default)]
pub struct Clocks {
    /// The readings of the members that respond, including the leader.
    pub members: Vec<u64>,
    pub stores: Vec<u64>,
    /// The number of nodes whose readings are not known yet but are expected within seconds.
    pub awaited: usize,
}

impl Clocks {
    /// The median of the members' readings, if enough clocks agree with it.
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

    /// The reading that is nearest to `ms`, or `None` while some readings are still awaited.
    fn nearest(&self, ms: u64) -> Option<u64> {
        let known = self.members.iter().chain(&self.stores).copied();
        known.min_by_key(|clock| clock.abs_diff(ms)).filter(|_| self.awaited == 0)
    }
}

/// The cluster time as one leader keeps it.
#[derive(Debug, Default)]
pub struct ClusterTime {
    /// A reading of the monotonic clock, and the cluster time at that moment.
    anchor: Option<(Time, u64)>,
}

impl ClusterTime {
    /// The time, or `None` while too few clocks are known to choose it.
    pub fn at(&self, now: Time) -> Option<u64> {
        self.anchor.map(|(since, ms)| ms.saturating_add(now.millis_since(since)))
    }

    /// Updates the time from the current clock readings. If the clocks disagree when the time is
    /// first chosen, it uses the reading nearest to `inherited_ms`, an estimate from before this
    /// leader's term.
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
