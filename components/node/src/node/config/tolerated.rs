//! Tolerated values: those outside a setting's range that are still accepted, because the first
//! release started with them.
//!
//! They are deprecated: a node logs a warning for each. Timeouts apply as given. Sizes and counts are
//! clamped to what a node can use.

use std::ops::RangeInclusive;

use super::{Effective, NodeConfig, SETTINGS};

const ANY: RangeInclusive<u64> = 0..=u64::MAX;
const DAY_MS: u64 = 86_400_000;
/// Longer intervals mean "never" as well, and could overflow a deadline.
const INTERVALS_MS: RangeInclusive<u64> = 10..=365 * DAY_MS;

/// A setting's name, the values that are accepted, and the range to which they are clamped.
const TOLERATED: [(&str, RangeInclusive<u64>, RangeInclusive<u64>); 10] = [
    ("block-cache-mib", ANY, 1..=1_048_576),
    ("write-buffer-mib", ANY, 1..=4_096),
    ("workers", ANY, 1..=64),
    ("apply-workers", ANY, 1..=64),
    ("election-timeout-ms", 2..=DAY_MS, ANY),
    ("heartbeat-interval-ms", 1..=DAY_MS / 2, ANY),
    ("log-gc-threshold", ANY, 1..=1_000_000_000),
    ("log-gc-max-lag", ANY, 1..=1_000_000_000),
    ("log-gc-interval-ms", ANY, INTERVALS_MS),
    ("schedule-interval-ms", 1..=u64::MAX, INTERVALS_MS),
];

/// Whether the setting accepts this value even if it lies outside its range.
pub(super) fn is_tolerated(name: &str, value: u64) -> bool {
    TOLERATED.iter().any(|(of, accepted, _)| *of == name && accepted.contains(&value))
}

impl NodeConfig {
    /// The same settings with the values that take effect.
    pub(super) fn clamped(&self) -> NodeConfig {
        let mut config = self.clone();
        for (name, _, usable) in &TOLERATED {
            if let Some(Some(value)) = config.slot(name) {
                *value = (*value).clamp(*usable.start(), *usable.end());
            }
        }
        config
    }

    /// One sentence for each deprecated value.
    #[doc(hidden)]
    pub fn warnings(&self) -> Vec<String> {
        let values = self.values().into_iter().zip(self.clamped().values());
        let mut warnings = Vec::new();
        for (setting, (given, used)) in SETTINGS.iter().zip(values) {
            if let (Some(given), Some(used)) = (given, used)
                && !setting.range.contains(&given)
            {
                let (name, low, high) = (setting.name, setting.range.start(), setting.range.end());
                warnings.push(format!(
                    "{name} = {given} is deprecated: choose a value from {low} to {high}; using {used}"
                ));
            }
        }
        let all = Effective::from(self);
        let (max_lag, threshold) = (all.log_gc_max_lag, all.log_gc_threshold);
        if max_lag < threshold {
            warnings.push(format!(
                "log-gc-max-lag ({max_lag}) is below log-gc-threshold ({threshold}): a follower that \
                 lags by more may need a snapshot"
            ));
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_tolerated_value_takes_effect_with_a_warning() {
        let config = NodeConfig {
            workers: Some(128),
            apply_workers: Some(0),
            block_cache_mib: Some(u64::MAX),
            election_timeout_ms: Some(120_000),
            log_gc_max_lag: Some(1_000),
            ..NodeConfig::default()
        };
        assert_eq!(config.check(), Ok(()));
        let store = config.store();
        assert_eq!((store.workers, store.apply_workers, store.log_gc_max_lag), (64, 1, 1_000));
        assert_eq!(store.election_timeout, Duration::from_secs(120));
        assert_eq!(config.engine().block_cache_bytes, 1 << 40);
        assert_eq!(config.warnings().len(), 5, "{:?}", config.warnings());
        assert_eq!(NodeConfig::default().warnings(), [""; 0]);
    }

    #[test]
    fn no_value_inside_a_range_is_clamped() {
        for (name, _, usable) in TOLERATED {
            let setting = SETTINGS.iter().find(|setting| setting.name == name).expect(name);
            assert!(usable.contains(setting.range.start()) && usable.contains(setting.range.end()));
        }
    }
}
