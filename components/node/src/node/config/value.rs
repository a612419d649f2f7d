//! A setting's value as a file or serde gives it, and its conversion to the setting's unit.

use esker_common::setting::Unit;
use serde::{Deserialize, Deserializer};
use toml::Spanned;
use toml::de::DeValue;

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a whole number, a boolean, or a size or duration as text")]
enum Form {
    Number(u64),
    Bool(bool),
    Text(String),
}

/// A number, a boolean or a text.
pub(super) struct Value(Form);

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            Form::deserialize(deserializer).map(Value)
        } else {
            // A binary format may not say which type it holds.
            u64::deserialize(deserializer).map(|number| Value(Form::Number(number)))
        }
    }
}

impl Value {
    /// The value as a whole number of `unit`; `None` if it is none.
    pub(super) fn in_unit(self, unit: Unit) -> Option<u64> {
        match self.0 {
            Form::Number(number) => Some(number),
            Form::Bool(is_on) => (unit == Unit::Bool).then_some(is_on.into()),
            Form::Text(text) => unit.parse(&text),
        }
    }
}

/// Whether this is a word or an amount with its unit, which TOML has only in quotes.
pub(super) fn needs_quotes(typed: &str) -> bool {
    let is_toml = matches!(typed, "true" | "false")
        || ["0x", "0o", "0b"].iter().any(|radix| typed.len() > 2 && typed.starts_with(radix));
    !is_toml
        && typed.contains(|it: char| it.is_alphabetic() || it == '%')
        && typed.chars().all(|it| it.is_alphanumeric() || " ._%/".contains(it))
}

/// A TOML value as a whole number of `unit`; `None` if it is none.
pub(super) fn from_toml(value: &Spanned<DeValue<'_>>, unit: Unit) -> Option<u64> {
    let form = match value.get_ref() {
        DeValue::Integer(it) => Form::Number(u64::from_str_radix(it.as_str(), it.radix()).ok()?),
        DeValue::Boolean(is_on) => Form::Bool(*is_on),
        DeValue::Float(number) => Form::Text(number.as_str().to_owned()),
        DeValue::String(text) => Form::Text(text.to_string()),
        _ => return None,
    };
    Value(form).in_unit(unit)
}
