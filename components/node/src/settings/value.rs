//! The serde functions for the values of node settings. Each validates one value.
//!
//! An error message continues the sentence `NAME = VALUE`, which the caller begins.

use std::ops::RangeInclusive;

use esker_common::setting::Unit;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::node::Address;

/// Defines a function for each unit. It reads a number from `LOW` to `HIGH` into a `u64` or an `Option`.
macro_rules! numbers {
    ($($function:ident: $unit:ident),*) => {$(
        pub(super) fn $function<'de, D: Deserializer<'de>, T: From<u64>, const LOW: u64, const HIGH: u64>(
            deserializer: D,
        ) -> Result<T, D::Error> {
            number(deserializer, Unit::$unit, LOW..=HIGH).map(T::from)
        }
    )*};
}

numbers!(count: Count, mib: Mib, millis: Millis, percent: Percent);

/// A whole number of `unit`, or a string such as `"8GiB"`. Floats are refused, because `1.000` may mean 1000.
fn number<'de, D: Deserializer<'de>>(
    deserializer: D,
    unit: Unit,
    range: RangeInclusive<u64>,
) -> Result<u64, D::Error> {
    let number = match Value::deserialize(deserializer) {
        Ok(Value::Number(number)) => number.as_u64(),
        Ok(Value::String(text)) => unit.parse(&text),
        _ => None,
    };
    number.filter(|number| range.contains(number)).ok_or_else(|| {
        let (low, high, forms) = (range.start(), range.end(), unit.other_forms());
        D::Error::custom(format!(
            "is out of range: it is a whole number from {low} to {high}{forms}"
        ))
    })
}

pub(super) fn switch<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    bool::deserialize(deserializer)
        .map_err(|_| D::Error::custom("is not a boolean: write true or false, without quotes"))
}

fn text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    match String::deserialize(deserializer).as_deref().map(str::trim) {
        Ok("") => Err(D::Error::custom("is empty: give it a value, or leave it out")),
        Ok(text) => Ok(text.to_owned()),
        Err(_) => Err(D::Error::custom("is not text: write it in quotes")),
    }
}

/// An address to listen on, in its canonical spelling.
pub(super) fn address<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<String>, D::Error> {
    match Address::to_listen_on(&text(deserializer)?) {
        Ok(address) => Ok(Some(address.to_string())),
        Err(error) => Err(D::Error::custom(format!("is not valid: {error}"))),
    }
}

pub(super) mod path {
    use std::path::{Path, PathBuf};

    use serde::{Deserializer, Serialize, Serializer};

    pub fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Option<PathBuf>, D::Error> {
        Ok(Some(super::text(input)?.into()))
    }

    /// Lossy, so that a node can also validate and log a path that is not UTF-8.
    pub fn serialize<S: Serializer>(path: &Option<PathBuf>, output: S) -> Result<S::Ok, S::Error> {
        path.as_deref().map(Path::to_string_lossy).serialize(output)
    }
}

pub(super) mod tls_mode {
    use esker_rpc::tls::TlsMode;
    use serde::de::Error as _;
    use serde::{Deserializer, Serialize, Serializer};

    pub fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Option<TlsMode>, D::Error> {
        let mode = super::text(input)?.to_lowercase().parse::<TlsMode>();
        mode.map(Some).map_err(|error| D::Error::custom(format!("is not valid: {error}")))
    }

    pub fn serialize<S: Serializer>(mode: &Option<TlsMode>, output: S) -> Result<S::Ok, S::Error> {
        mode.map(|mode| mode.to_string()).serialize(output)
    }
}
