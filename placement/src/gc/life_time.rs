//! The setting `gc-life-time`: for how long old versions are kept. Its value is in milliseconds.

/// The setting's name.
pub const NAME: &str = "gc-life-time";
/// The value that disables automatic collection.
pub const OFF: u64 = 0;
pub const DEFAULT_MS: u64 = 10 * 60_000;
const MIN_MS: u64 = 1_000;
pub const MAX_MS: u64 = 3_650 * DAY_MS;

const DAY_MS: u64 = 86_400_000;
/// `ms` comes before `m`, which is its prefix.
const UNITS: [(&str, u64); 5] =
    [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000), ("d", DAY_MS)];

/// Reads `off` or a duration such as `1h30m`. A number without a unit is refused: `3600`, meant as
/// seconds and read as milliseconds, would destroy history.
pub fn parse(typed: &str) -> Option<u64> {
    let typed = typed.trim().to_ascii_lowercase();
    if typed == "off" {
        return Some(OFF);
    }
    let (mut rest, mut total) = (typed.as_str(), 0_u64);
    while !rest.is_empty() {
        let (number, tail) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit())?);
        let (tail, unit_ms) = UNITS
            .iter()
            .find_map(|(unit, ms)| Some((tail.trim_start().strip_prefix(unit)?, ms)))?;
        total = total.checked_add(number.parse::<u64>().ok()?.checked_mul(*unit_ms)?)?;
        rest = tail.trim_start();
    }
    (MIN_MS..=MAX_MS).contains(&total).then_some(total)
}

/// A value in the form that [`parse`] reads.
pub fn text(ms: u64) -> String {
    if ms == OFF {
        return "off".to_owned();
    }
    // Without days, which Go's durations lack.
    let (mut text, mut rest) = (String::new(), ms);
    for (unit, unit_ms) in UNITS.iter().rev().skip(1) {
        if rest >= *unit_ms {
            text += &format!("{}{unit}", rest / unit_ms);
            rest %= unit_ms;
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
        for wrong in ["", "0", "3600", "0s", "999ms", "-1h", "m", "1.5h", "1y", "99999999999999d"] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }
}
