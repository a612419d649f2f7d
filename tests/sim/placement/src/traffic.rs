//! The generated client traffic, and its distribution over the regions.

use esker_model::{RegionId, mix};

use crate::region::Load;

/// Generated traffic.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Traffic {
    /// Requests a second for each store, on average.
    pub requests: u64,
    /// One region in this many gets any requests.
    pub used_one_in: u64,
    /// The exponent of Zipf's law. With 0, all active regions get the same number of requests. With
    /// 1, the second gets half as many as the first, the third a third, and so on.
    pub skew: f64,
    /// The minutes after which the load shifts to other regions. With 0, it never shifts.
    pub moves_after: u64,
    /// Requests a second that add keys at the end of the key space, as a log or a time series does.
    pub appends: u64,
}

/// One request in this many is a write.
const WRITE_ONE_IN: u64 = 4;

impl Traffic {
    /// Distributes the traffic over `regions`, which are in key order. Each `phase` has other busy
    /// regions.
    pub fn spread(&self, regions: &[RegionId], stores: u64, phase: u64) -> Vec<(RegionId, Load)> {
        let mut ranked: Vec<(u64, usize)> =
            regions.iter().enumerate().map(|(at, region)| (mixed(region.0, phase), at)).collect();
        ranked.sort_unstable();
        let used = ranked.len().div_ceil(usize::try_from(self.used_one_in).unwrap_or(1).max(1));
        let weight = |rank: usize| ((rank + 1) as f64).powf(-self.skew);
        let whole: f64 = (0..used).map(weight).sum();
        let requests = (self.requests * stores) as f64;
        let mut loads: Vec<_> = regions.iter().map(|region| (*region, Load::default())).collect();
        for (rank, (_, at)) in ranked.into_iter().take(used).enumerate() {
            let requests = (requests * weight(rank) / whole) as u64;
            let writes = requests / WRITE_ONE_IN;
            loads[at].1 = Load { reads: requests - writes, writes, appends: 0 };
        }
        if let Some((_, last)) = loads.last_mut() {
            last.appends = self.appends;
        }
        loads
    }
}

/// A pseudo-random rank that depends only on the region and the phase.
fn mixed(region: u64, phase: u64) -> u64 {
    mix::scramble(region ^ mix::fibonacci(phase))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_regions_have_most_of_the_requests_and_later_others_have() {
        let traffic =
            Traffic { requests: 1_000, used_one_in: 4, skew: 1.0, moves_after: 30, appends: 9 };
        let regions: Vec<_> = (1..=400).map(RegionId).collect();
        let busiest = |phase| {
            let loads = traffic.spread(&regions, 10, phase);
            assert_eq!(loads.last().expect("the last region").1.appends, 9);
            assert_eq!(loads.iter().filter(|(_, load)| load.reads > 0).count(), 100);
            let most = loads.into_iter().max_by_key(|(_, load)| load.reads).expect("a region");
            // The weights of a hundred active regions add up to 5.19, and the first has weight 1.
            assert!((1_900..1_950).contains(&most.1.requests()), "{most:?}");
            most.0
        };
        assert_eq!(busiest(0), busiest(0));
        assert_ne!(busiest(0), busiest(1));
    }
}
