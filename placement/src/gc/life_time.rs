//! The setting `gc-life-time`: for how long old versions are kept. Its value is in milliseconds.

use esker_common::setting::parse_duration;

/// The setting's name.
pub const NAME: &str = "gc-life-time";
/// The value that disables automatic collection.
pub const OFF: u64 = 0;
pub const DEFAULT_MS: u64 = 10 * 60_000;
const MIN_MS: u64 = 1_000;
pub const MAX_MS: u64 = 3_650 * DAY_MS;

const DAY_MS: u64 = 86_400_000;
/// The units in which a value is shown. Go's durations, which tools parse it as, have no days.
const UNITS: [(&str, u64); 4] = [("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

/// Reads `off` or a duration such as `1h30m`. A number without a unit is refused: `3600`, meant as
/// seconds and read as milliseconds, would destroy history.
pub fn parse(typed: &str) -> Option<u64> {
    if typed.trim().eq_ignore_ascii_case("off") {
        return Some(OFF);
    }
    let ms = u64::try_from(parse_duration(typed)?.as_millis()).ok()?;
    (MIN_MS..=MAX_MS).contains(&ms).then_some(ms)
}

/// A value in the form that [`parse`] reads.
pub fn text(ms: u64) -> String {
    if ms == OFF {
        return "off".to_owned();
    }
    let (mut text, mut remainder) = (String::new(), ms);
    for (unit, unit_ms) in UNITS {
        if remainder >= unit_ms {
            text += &format!("{}{unit}", remainder / unit_ms);
            remainder %= unit_ms;
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_life_time_is_off_or_has_a_unit() {
        for (typed, ms) in [("off", OFF), ("10m", 600_000), ("1h30m", 5_400_000), ("1s5ms", 1_005)]
        {
            assert_eq!((parse(typed), text(ms).as_str()), (Some(ms), typed));
        }
        assert_eq!([" OFF", "10m0s", "1d 2 h"].map(parse), [OFF, 600_000, 93_600_000].map(Some));
        for wrong in ["", "0", "3600", "0s", "999ms", "-1h", "m", "1,5h", "1y", "99999999999999d"] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }
}
