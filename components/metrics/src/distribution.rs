//! The buckets of histograms, and the much finer bins from which summaries take their quantiles.

/// The upper bounds of a histogram's buckets, in seconds. A last bucket has no bound.
pub const BUCKET_BOUNDS: [f64; 19] = [
    0.000_01, 0.000_025, 0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025,
    0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];
pub(crate) const BUCKETS: usize = BUCKET_BOUNDS.len() + 1;

/// A bin is a float's exponent and so many bits of its mantissa, so it is at most 3 % wide.
const MANTISSA_BITS: u32 = 5;
const BIN_SHIFT: u32 = f64::MANTISSA_DIGITS - 1 - MANTISSA_BITS;
/// The bins cover 2^-24 (60 ns) to 2^36 (64 GiB). The first stands for zero.
const FIRST_BIN: u64 = (1.0_f64 / (1 << 24) as f64).to_bits() >> BIN_SHIFT;
pub(crate) const BINS: usize = 60 << MANTISSA_BITS;

#[inline]
pub(crate) fn bucket_of(value: f64) -> usize {
    BUCKET_BOUNDS.iter().position(|bound| value <= *bound).unwrap_or(BUCKETS - 1)
}

pub(crate) fn bin_of(value: f64) -> usize {
    let bin = (value.max(0.0).abs().to_bits() >> BIN_SHIFT).saturating_sub(FIRST_BIN);
    (bin as usize).min(BINS - 1)
}

/// The lower end of the bin that holds the quantile; 0 without measurements.
pub(crate) fn quantile_of_bins(bins: &[u64], quantile: f64) -> f64 {
    let rank = ((quantile * bins.iter().sum::<u64>() as f64).ceil() as u64).max(1);
    let mut seen = 0_u64;
    let bin = bins.iter().position(|count| {
        seen += count;
        seen >= rank
    });
    match bin {
        None | Some(0) => 0.0,
        Some(bin) => f64::from_bits((FIRST_BIN + bin as u64) << BIN_SHIFT),
    }
}

/// The state of a histogram.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Distribution {
    /// The measurements in each bucket of [`BUCKET_BOUNDS`], without those of lower buckets.
    pub counts: [u64; BUCKETS],
    pub sum: f64,
}

impl Distribution {
    /// The number of measurements.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// What was measured after `earlier`, a state of the same histogram.
    #[must_use]
    pub fn since(&self, earlier: &Distribution) -> Distribution {
        Distribution {
            counts: std::array::from_fn(|at| self.counts[at].saturating_sub(earlier.counts[at])),
            sum: (self.sum - earlier.sum).max(0.0),
        }
    }

    /// Adds the measurements of `other`.
    pub fn merge(&mut self, other: &Distribution) {
        self.counts.iter_mut().zip(other.counts).for_each(|(count, more)| *count += more);
        self.sum += other.sum;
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
