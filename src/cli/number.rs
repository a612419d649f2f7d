//! Numbers, sizes, durations, timestamps and choices on the command line.

use std::ffi::OsStr;
use std::time::Duration;

use clap::builder::{EnumValueParser, PossibleValue, TypedValueParser};
use clap::{Arg, Command, ValueEnum};
use esker_common::setting::{Unit, parse_duration, parse_number};
use esker_model::Timestamp;

/// A whole number from `least` to `most`.
pub fn whole<T>(least: T, most: T) -> impl TypedValueParser<Value = T>
where
    T: Copy + PartialOrd + TryFrom<u64> + Into<u64> + Send + Sync + 'static,
{
    amount(Unit::Count, least, most)
}

/// A whole number of `unit` from `least` to `most`, which may be typed in another unit.
pub fn amount<T>(unit: Unit, least: T, most: T) -> impl TypedValueParser<Value = T>
where
    T: Copy + PartialOrd + TryFrom<u64> + Into<u64> + Send + Sync + 'static,
{
    move |typed: &str| {
        let number: Option<T> = unit.parse(typed).and_then(|number| number.try_into().ok());
        number.filter(|number| (least..=most).contains(number)).ok_or_else(|| {
            let (least, most): (u64, u64) = (least.into(), most.into());
            format!("write a whole number from {least} to {most}{}", unit.other_forms())
        })
    }
}

/// One of an enum's values, in any case and with spaces around it.
pub fn choice<E: ValueEnum + Send + Sync + 'static>() -> impl TypedValueParser<Value = E> {
    Choice(EnumValueParser::<E>::new())
}

#[derive(Clone)]
struct Choice<P>(P);

impl<P: TypedValueParser> TypedValueParser for Choice<P> {
    type Value = P::Value;

    fn parse_ref(
        &self,
        command: &Command,
        argument: Option<&Arg>,
        typed: &OsStr,
    ) -> Result<P::Value, clap::Error> {
        let word = typed.to_string_lossy().trim().to_lowercase();
        self.0.parse_ref(command, argument, OsStr::new(&word))
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        self.0.possible_values()
    }
}

/// A duration: numbers with their units, such as `1h30m`.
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
    let number = parse_number(typed).filter(|number| (1..u64::MAX).contains(number));
    let number = number.ok_or(
        "write a timestamp as one number, such as the first that `esker placement tso` prints",
    )?;
    // Such a number is probably a Unix time. As a timestamp it would lie on the first day of 1970,
    // before any data.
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

/// The moment as of which a command reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    At(Timestamp),
    /// This long before now, by placement's clock.
    Ago(Duration),
}

/// A timestamp, or a time before now: `-5s` or `5s ago`.
pub fn moment(typed: &str) -> Result<Moment, String> {
    let typed = typed.trim();
    if parse_number(typed).is_some() {
        return timestamp(typed).map(Moment::At);
    }
    let ago =
        typed.strip_prefix('-').or_else(|| typed.strip_suffix("ago")).and_then(parse_duration);
    ago.map(Moment::Ago).ok_or_else(|| {
        "write a time before now, such as -5s, or a timestamp as one number, such as the first that \
         `esker placement tso` prints"
            .into()
    })
}
