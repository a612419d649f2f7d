//! The settings mechanism, and the parsers of numbers, sizes, durations and booleans that files, flags
//! and HTTP requests share.
//!
//! A [`Spec`] is one row of a table of settings. Text flows in as an operator typed it, and a whole
//! number in the row's [`Unit`] flows out. A bare number always counts in that unit, and no value is
//! rounded.

use std::ops::RangeInclusive;
use std::time::Duration;

use jiff::{Span, SpanRelativeTo};

/// The most characters of a rejected value that its error repeats.
const MAX_ECHOED_CHARS: usize = 64;

/// The unit of a setting's value. It decides which forms are accepted besides a bare number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// A count, which is always a bare number.
    Count,
    /// A percentage, optionally with `%`.
    Percent,
    /// 1 or 0: also `true`, `yes`, `on` and their opposites.
    Bool,
    /// Bytes: also a size such as `64KiB`.
    Bytes,
    /// 2²⁰ bytes: also a size such as `2GiB`.
    Mib,
    /// Milliseconds: also a duration such as `7d`.
    Millis,
    /// Seconds: also a duration.
    Seconds,
}

impl Unit {
    /// Parses `text` in this unit. Returns `None` if it is malformed, or not a whole number of the
    /// unit.
    pub fn parse(self, text: &str) -> Option<u64> {
        let exactly = |amount: u128, unit: u128| {
            u64::try_from(amount / unit).ok().filter(|_| amount.is_multiple_of(unit))
        };
        parse_number(text).or_else(|| match self {
            Unit::Count => None,
            Unit::Percent => parse_number(text.trim_end().strip_suffix('%')?),
            Unit::Bool => parse_bool(text).map(u64::from),
            Unit::Bytes => parse_size(text),
            Unit::Mib => exactly(parse_size(text)?.into(), 1 << 20),
            Unit::Millis => exactly(parse_duration(text)?.as_nanos(), 1_000_000),
            Unit::Seconds => exactly(parse_duration(text)?.as_nanos(), 1_000_000_000),
        })
    }

    /// Describes the forms that are accepted besides a bare number. In an error, it follows the
    /// range.
    pub fn other_forms(self) -> &'static str {
        match self {
            Unit::Count | Unit::Percent => "",
            Unit::Bool => ", or true or false",
            Unit::Bytes => " bytes, or a size such as 4KiB",
            Unit::Mib => " MiB, or a size in whole MiB such as 2GiB",
            Unit::Millis => " ms, or a duration such as 10s",
            Unit::Seconds => " seconds, or a duration such as 1h30m",
        }
    }
}

/// One setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spec {
    /// The name that operators type. Its suffix gives the unit of a bare number: `-mib`, `-ms` or
    /// `-percent`.
    pub name: &'static str,
    pub unit: Unit,
    /// The supported values.
    pub range: RangeInclusive<u64>,
    /// A description in one sentence, for the manual.
    pub description: &'static str,
}

/// A value that a setting does not accept.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{name} = {value} is out of range: it is a whole number from {low} to {high}{}",
    unit_hint(.name, .value)
)]
pub struct OutOfRange {
    pub name: &'static str,
    /// The value as it was typed, truncated and on one line.
    pub value: String,
    pub low: u64,
    pub high: u64,
}

/// Typed text for an error message: truncated, and on one line.
pub fn echoed(typed: &str) -> String {
    let printable = |typed: char| if typed.is_control() { ' ' } else { typed };
    typed.chars().take(MAX_ECHOED_CHARS).map(printable).collect()
}

/// The forms that a setting accepts, if the rejected value had a unit. The setting's name ends in its unit.
fn unit_hint(name: &str, typed: &str) -> &'static str {
    let unit = match name.rsplit('-').next() {
        Some("mib") => Unit::Mib,
        Some("ms") => Unit::Millis,
        _ => Unit::Count,
    };
    if typed.contains(char::is_alphabetic) { unit.other_forms() } else { "" }
}

/// A setting's name as the tables spell it: `block_cache_mib` and `blockCacheMib` are
/// `block-cache-mib`.
pub fn canonical_name(typed: &str) -> String {
    let (mut name, mut previous) = (String::new(), '-');
    for character in typed.trim().chars() {
        if character.is_ascii_uppercase() && previous.is_ascii_lowercase() {
            name.push('-');
        }
        name.push(if character == '_' { '-' } else { character.to_ascii_lowercase() });
        previous = character;
    }
    // The capital `B` in the unit `MiB` does not begin a new word.
    name.replace("-mi-b", "-mib")
}

impl Spec {
    pub const fn new(
        name: &'static str,
        unit: Unit,
        range: RangeInclusive<u64>,
        description: &'static str,
    ) -> Spec {
        assert!(*range.start() <= *range.end(), "a setting accepts some value");
        Spec { name, unit, range, description }
    }

    /// Parses `text` as a value of this setting.
    ///
    /// # Errors
    /// When it is malformed or outside the range.
    pub fn parse(&self, text: &str) -> Result<u64, OutOfRange> {
        let value = self.unit.parse(text).filter(|value| self.range.contains(value));
        let (low, high) = (*self.range.start(), *self.range.end());
        value.ok_or_else(|| OutOfRange { name: self.name, value: echoed(text), low, high })
    }

    /// This setting's row in the manual's reference, against which tests check that table.
    pub fn reference_row(&self, default: u64) -> String {
        let Spec { name, range, description, .. } = self;
        format!("| `{name}` | {default} | {} to {} | {description} |", range.start(), range.end())
    }
}

/// Parses a whole decimal number, also as `1_000` or `4.0`. `1,000` and `1.000` are refused, because
/// each is 1 in some countries and 1000 in others.
pub fn parse_number(text: &str) -> Option<u64> {
    let text = text.trim();
    let text = text.strip_suffix(".0").unwrap_or(text);
    text.split('_').all(|group| !group.is_empty()).then(|| text.replace('_', "").parse().ok())?
}

/// Parses `true`, `yes`, `on` or `1`, or their opposites, in any case.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Some(true),
        "false" | "no" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// Parses a number with a unit from `B` to `TiB`, in any case, into whole bytes. As in TiKV's
/// configuration, `MB`, `Mi` and `M` mean `MiB`. A rate may end in `/s`.
pub fn parse_size(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    let text = text.strip_suffix("/s").unwrap_or(&text);
    let (number, unit) = text.split_at(text.find(char::is_alphabetic)?);
    let shift = match unit {
        "b" | "byte" | "bytes" => 0,
        "kib" | "kb" | "ki" | "k" => 10,
        "mib" | "mb" | "mi" | "m" => 20,
        "gib" | "gb" | "gi" | "g" => 30,
        "tib" | "tb" | "ti" | "t" => 40,
        _ => return None,
    };
    let (whole, fraction) = number.trim_end().split_once('.').unwrap_or((number, ""));
    if !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let scale = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    let scaled = u128::from(parse_number(&format!("{whole}{fraction}"))?) << shift;
    u64::try_from(scaled / scale).ok().filter(|_| scaled.is_multiple_of(scale))
}

/// Parses numbers with units up to weeks, in any case, such as `1h30m`, `1.5h` or `10 minutes`. Months
/// and years are refused, because their length varies. A comma is refused, because `1,500s` is 1.5
/// seconds in some countries and 1500 in others. `6M` is refused, because it often means six months,
/// and keeping data for six minutes instead would delete it.
pub fn parse_duration(text: &str) -> Option<Duration> {
    if text.trim_matches(|it: char| !it.is_alphabetic()) == "M" {
        return None;
    }
    let span: Span =
        text.trim().to_ascii_lowercase().parse().ok().filter(|_| !text.contains(','))?;
    span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_a_bare_number_or_a_form_of_its_unit() {
        for (unit, text, value) in [
            (Unit::Count, "7", 7),
            (Unit::Count, " 1_000 ", 1_000),
            (Unit::Count, "4.0", 4),
            (Unit::Percent, "60 %", 60),
            (Unit::Bool, "Yes", 1),
            (Unit::Bool, "off", 0),
            (Unit::Mib, "1.5GiB", 1_536),
            (Unit::Mib, "512Mi", 512),
            (Unit::Mib, "8\u{A0}G", 8_192),
            (Unit::Mib, "20MiB/s", 20),
            (Unit::Millis, "1.5h", 5_400_000),
            (Unit::Millis, "0.25s", 250),
            (Unit::Millis, "10 minutes", 600_000),
            (Unit::Seconds, "1w", 604_800),
            (Unit::Bool, "true", 1),
            (Unit::Bool, "False", 0),
            (Unit::Bool, "1", 1),
            (Unit::Bytes, "4KiB", 4_096),
            (Unit::Mib, "64", 64),
            (Unit::Mib, "64MiB", 64),
            (Unit::Mib, "2 GB", 2_048),
            (Unit::Millis, "250", 250),
            (Unit::Millis, "7d", 604_800_000),
            (Unit::Millis, "1d 2 h", 93_600_000),
            (Unit::Millis, "10M0s", 600_000),
            (Unit::Millis, "1s5ms", 1_005),
        ] {
            assert_eq!(unit.parse(text), Some(value), "{text}");
        }
    }

    #[test]
    fn malformed_inexact_and_overflowing_values_are_rejected() {
        for (unit, texts) in [
            (Unit::Count, &["", "-1", "2.5", "1,000", "1.000", "_1", "true", "1s", "1MiB"][..]),
            (Unit::Bool, &["maybe", "1s"]),
            (Unit::Mib, &["512KiB", "1.1GiB", "1,5GiB", "1.2.5GiB", "MiB", "1s", "99999999999TiB"]),
            (
                Unit::Millis,
                &[
                    "1us", "1.0005s", "1,5h", "1month", "1y", "1 2h", "1h30", "m", "-1s", "1MiB",
                    "1é", "6M", "6 M",
                ],
            ),
            (Unit::Millis, &["18446744073709551615s1000ms", "999999999999d"]),
        ] {
            for text in texts {
                assert_eq!(unit.parse(text), None, "{text}");
            }
        }
        assert_eq!([parse_duration("0"), parse_duration("3600")], [None, None]);
    }

    #[test]
    fn a_setting_reports_its_range_on_one_line() {
        let spec = Spec::new("wait-ms", Unit::Millis, 1..=1_000, "");
        assert_eq!(spec.parse("1s"), Ok(1_000));
        assert_eq!(
            spec.parse("2s\n").map_err(|error| error.to_string()),
            Err("wait-ms = 2s  is out of range: it is a whole number from 1 to 1000 ms, or a \
                 duration such as 10s"
                .to_owned())
        );
    }

    #[test]
    fn a_name_is_read_in_any_case_and_with_underscores() {
        for typed in [" log-mib", "log_mib", "LOG_MIB", "logMib", "Log-MiB"] {
            assert_eq!(canonical_name(typed), "log-mib");
        }
    }
}
