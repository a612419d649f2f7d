//! Whole numbers, times and timestamps on the command line.

use std::time::Duration;

use clap::builder::TypedValueParser;
use esker_model::Timestamp;
use esker_rpc::setting::parse_duration;

/// A whole number from `least` to `most`.
pub fn whole<T>(least: T, most: T) -> impl TypedValueParser<Value = T>
where
    T: Copy + PartialOrd + TryFrom<u64> + Into<u64> + Send + Sync + 'static,
{
    move |typed: &str| {
        let number: Option<T> = typed.parse().ok().and_then(|number: u64| number.try_into().ok());
        let number = number.filter(|number| (least..=most).contains(number));
        number
            .ok_or_else(|| format!("write a whole number from {} to {}", least.into(), most.into()))
    }
}

/// A duration: whole numbers with their units, such as `1h30m`.
pub fn time(typed: &str) -> Result<Duration, String> {
    const MIN_TIME: Duration = Duration::from_secs(1);
    const MAX_TIME: Duration = Duration::from_secs(366 * 86_400);
    let parsed = parse_duration(typed.strip_prefix('+').unwrap_or(typed));
    let parsed = parsed.filter(|time| (MIN_TIME..=MAX_TIME).contains(time));
    parsed.ok_or_else(|| {
        "write a time from 1s up to a year, such as 90s, 30m, 1h30m or 1d".to_owned()
    })
}

/// A timestamp of placement's, as one whole number.
pub fn timestamp(typed: &str) -> Result<Timestamp, String> {
    let number = typed.parse().ok().filter(|number| (1..u64::MAX).contains(number));
    let number = number
        .ok_or("write a timestamp as `esker placement tso` and `esker txn show` print them")?;
    // As timestamps these numbers lie on the first day of 1970, when no key had a value.
    let (unit, ms) = match number.ilog10() + 1 {
        10 => ("seconds", number * 1_000),
        13 => ("milliseconds", number),
        _ => return Ok(Timestamp(number)),
    };
    Err(format!(
        "that looks like {unit} since 1970, and is not a timestamp: for that moment give {}",
        Timestamp::new(ms, 0).0
    ))
}
