//! The buckets of histograms, and the arithmetic with which the console derives latencies from them.

/// The upper bounds of a histogram's buckets, in seconds. One more bucket follows, without a bound.
pub(crate) const BUCKET_BOUNDS: [f64; 19] = [
    0.000_01, 0.000_025, 0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025,
    0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];
const BUCKETS: usize = BUCKET_BOUNDS.len() + 1;

/// The state of a histogram.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Distribution {
    /// The number of measurements in each bucket. Unlike in Prometheus, it is not cumulative.
    pub counts: [u64; BUCKETS],
}

impl Distribution {
    /// The number of measurements.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// The measurements since `earlier`, which is an earlier state of the same histogram.
    #[must_use]
    pub fn since(&self, earlier: &Distribution) -> Distribution {
        Distribution {
            counts: std::array::from_fn(|at| self.counts[at].saturating_sub(earlier.counts[at])),
        }
    }

    /// Adds the measurements of `other`.
    pub fn merge(&mut self, other: &Distribution) {
        self.counts.iter_mut().zip(other.counts).for_each(|(count, more)| *count += more);
    }

    /// Estimates a quantile as Prometheus does, by interpolation within its bucket. `None` without
    /// measurements.
    pub fn quantile(&self, quantile: f64) -> Option<f64> {
        let mut rank = quantile.clamp(0.0, 1.0) * self.count() as f64;
        let mut lower = 0.0;
        for (&count, upper) in self.counts.iter().zip(BUCKET_BOUNDS) {
            if count > 0 && rank <= count as f64 {
                return Some(lower + (upper - lower) * rank / count as f64);
            }
            (rank, lower) = (rank - count as f64, upper);
        }
        (self.count() > 0).then_some(lower)
    }
}
