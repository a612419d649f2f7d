//! JSON bodies as people write them: their encodings, the spellings of their fields, and the forms of
//! their values.
//!
//! In: bytes, and the [`Field`]s that an endpoint knows. Out: JSON with one spelling and one type for
//! each field, or an error that names the line or the field. No field that could change a request's
//! meaning is dropped.

use std::fmt;

use esker_common::setting::{Unit, parse_bool};
use esker_common::text::display_key;
use esker_common::text::{is_odd_space, to_utf8};
use esker_model::labels::canonical_key;
use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use super::error::ApiError;

/// A field's name, as PD spells it, and its kind.
pub type Field = (&'static str, Kind);

/// What a field holds, and so which other forms of a value are converted.
#[derive(Clone, Copy)]
pub enum Kind {
    /// The endpoint reads it as it is, or has no use for it.
    Any,
    Text,
    /// One of a few words or the name of a label, in any case.
    Word,
    /// A list of texts, or one text with commas.
    Texts,
    /// A whole number, also in quotes.
    Whole(Unit),
    /// A list of whole numbers.
    Ids,
    /// A number that may be negative or have a fraction.
    Real,
    Bool,
    /// A list of objects with these fields.
    Objects(&'static [Field]),
}

/// A whole number without a unit.
pub const NUMBER: Kind = Kind::Whole(Unit::Count);

/// Parses a body in UTF-8 or UTF-16.
pub fn parse(sent: &[u8]) -> Result<Value, ApiError> {
    let bytes = to_utf8(sent);
    let invalid = |why: String| ApiError::invalid(format!("the body cannot be read: {why}"));
    let text = std::str::from_utf8(&bytes).map_err(|error| {
        let line = bytes[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
        invalid(format!("line {line} is not UTF-8: save the file in that encoding"))
    })?;
    let text = with_plain_spaces(text);
    if text.trim().is_empty() {
        return Err(invalid("it is empty".to_owned()));
    }
    serde_json::from_str(&text).map(|Unambiguous(json)| json).map_err(|error| {
        let line = text.lines().nth(error.line().saturating_sub(1)).unwrap_or_default();
        let tail = &line[line.floor_char_boundary(error.column().saturating_sub(1))..];
        let hint = match tail.chars().next() {
            _ if !error.is_syntax() => "",
            Some('\'' | '‘' | '’' | '“' | '”' | '„') => {
                "; JSON has only straight double quotes"
            }
            Some('/' | '#') => "; JSON has no comments",
            _ => "",
        };
        invalid(format!("{error}{hint}"))
    })
}

/// The text with ASCII spaces for the others that stand outside its strings.
fn with_plain_spaces(text: &str) -> String {
    let (mut is_quoted, mut is_escaped) = (false, false);
    let plain = |character: char| {
        is_quoted ^= character == '"' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        if !is_quoted && is_odd_space(character) { ' ' } else { character }
    };
    text.chars().map(plain).collect()
}

/// JSON in which no object gives one name two values. `Value` alone would keep the last.
struct Unambiguous(Value);

impl<'de> Deserialize<'de> for Unambiguous {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(UnambiguousVisitor).map(Unambiguous)
    }
}

struct UnambiguousVisitor;

macro_rules! visit_scalars {
    ($($method:ident($scalar:ty)),*) => {
        $(fn $method<E>(self, value: $scalar) -> Result<Value, E> {
            Ok(value.into())
        })*
    };
}

impl<'de> Visitor<'de> for UnambiguousVisitor {
    type Value = Value;

    visit_scalars!(
        visit_bool(bool),
        visit_i64(i64),
        visit_u64(u64),
        visit_f64(f64),
        visit_str(&str)
    );

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        while let Some(Unambiguous(item)) = items.next_element()? {
            list.push(item);
        }
        Ok(list.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some((name, Unambiguous(value))) = entries.next_entry::<String, _>()? {
            if !is_remark(&name) && object.get(&name).is_some_and(|known| *known != value) {
                return Err(A::Error::custom(given_twice(&name)));
            }
            object.insert(name, value);
        }
        Ok(object.into())
    }
}

fn given_twice(name: &str) -> String {
    format!("`{}` is given two values", display_key(name.as_bytes()))
}

/// Whether `sent` is `name` in any case, with or without its dashes and underscores. PD's own structs
/// call a key `StartKeyHex`. A leading underscore comments a name out.
pub fn is_spelling(sent: &str, name: &str) -> bool {
    if sent.trim_start().starts_with('_') {
        return false;
    }
    let letters = |text: &str| text.trim().replace(['-', '_'], "").to_ascii_lowercase();
    let (sent, name) = (letters(sent), letters(name));
    sent == name || name.ends_with("key") && sent.strip_suffix("hex") == Some(name.as_str())
}

/// Whether a name is one that people give to a comment, for which JSON has no syntax.
pub fn is_remark(name: &str) -> bool {
    name.starts_with(['_', '$', '/', '#'])
        || matches!(name, "comment" | "description" | "note" | "remarks")
}

/// Whether a value says nothing, whatever its field. `false` and 0 do say something.
fn is_blank(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(object) => object.is_empty(),
        Value::Bool(_) | Value::Number(_) => false,
    }
}

/// The error for a field or a parameter that is none of `names`.
pub fn unknown(what: &str, sent: &str, names: &[&str]) -> ApiError {
    let sent = display_key(sent.as_bytes());
    let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    ApiError::invalid(format!("there is no {what} `{sent}` here; there are {names}"))
}

/// Gives an object's fields their own spellings and types, and refuses unknown ones.
pub fn conform(object: &mut Map<String, Value>, fields: &[Field]) -> Result<(), ApiError> {
    for (sent, mut value) in std::mem::take(object) {
        let Some((name, kind)) = fields.iter().find(|(name, _)| is_spelling(&sent, name)) else {
            if is_blank(&value) || is_remark(&sent) {
                continue;
            }
            let names: Vec<_> = fields.iter().map(|(name, _)| *name).collect();
            return Err(unknown("field", &sent, &names));
        };
        if let Kind::Objects(fields) = kind {
            conform_all(&mut value, fields)?;
        }
        // Go writes an empty list as `null`.
        if !value.is_null() || !matches!(kind, Kind::Texts | Kind::Objects(_)) {
            let wrong = |what| ApiError::invalid(format!("`{name}` is no {what}"));
            value = kind.convert(value).map_err(wrong)?;
        }
        if object.get(*name).is_some_and(|known| *known != value) {
            return Err(ApiError::invalid(given_twice(name)));
        }
        object.insert((*name).to_owned(), value);
    }
    Ok(())
}

/// The same for an object, or for each object of a list.
pub fn conform_all(json: &mut Value, fields: &[Field]) -> Result<(), ApiError> {
    match json {
        Value::Object(object) => conform(object, fields),
        Value::Array(list) => list.iter_mut().try_for_each(|item| conform_all(item, fields)),
        _ => Ok(()),
    }
}

/// A text, a number or a boolean as it would be typed in a flag.
pub fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.trim().to_owned()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}

impl Kind {
    /// The value in this kind's own form, or what it should have been.
    fn convert(self, value: Value) -> Result<Value, &'static str> {
        let whole = |unit: Unit, value: &Value| unit.parse(&scalar(value)?);
        let (converted, what): (Option<Value>, _) = match self {
            Kind::Any => return Ok(value),
            Kind::Objects(_) => (value.is_array().then_some(value), "list"),
            Kind::Text => (value.is_string().then_some(value), "text in quotes"),
            Kind::Word => (value.as_str().map(|word| canonical_key(word).into()), "text in quotes"),
            Kind::Texts => {
                let texts: Option<Vec<String>> = match &value {
                    Value::Array(list) => list.iter().map(scalar).collect(),
                    other => scalar(other).map(|text| {
                        text.split_terminator(',').map(|it| it.trim().to_owned()).collect()
                    }),
                };
                (texts.map(Value::from), "list of texts")
            }
            Kind::Whole(Unit::Seconds) => {
                (whole(Unit::Seconds, &value).map(Value::from), "duration in whole seconds")
            }
            Kind::Whole(unit) => (whole(unit, &value).map(Value::from), "whole number"),
            Kind::Ids => {
                let ids = value.as_array().and_then(|list| {
                    list.iter().map(|id| whole(Unit::Count, id)).collect::<Option<Vec<_>>>()
                });
                (ids.map(Value::from), "list of ids")
            }
            Kind::Real => {
                let number = scalar(&value).and_then(|text| {
                    text.strip_suffix(".0").unwrap_or(&text).parse::<serde_json::Number>().ok()
                });
                (number.map(Value::Number), "number")
            }
            Kind::Bool => {
                (scalar(&value).and_then(|text| parse_bool(&text)).map(Value::from), "boolean")
            }
        };
        converted.ok_or(what)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const FIELDS: &[Field] = &[
        ("start_key", Kind::Text),
        ("count", NUMBER),
        ("delay", Kind::Whole(Unit::Seconds)),
        ("parts", Kind::Objects(&[("on", Kind::Bool), ("values", Kind::Texts)])),
    ];

    fn read(sent: impl AsRef<[u8]>) -> Result<Value, String> {
        let conformed = |mut json| conform_all(&mut json, FIELDS).map(|()| json);
        parse(sent.as_ref()).and_then(conformed).map_err(|error| format!("{error:?}"))
    }

    #[test]
    fn fields_are_read_in_any_spelling_and_values_in_any_form() {
        let sent = "\u{FEFF}{\"StartKeyHex\":\u{A0}\"6\u{A0}\", \"count\": \"3\", \"delay\": \"1m\", \
                    \"_why\": 1, \"parts\": [{\"ON\": \"yes\", \"values\": \"a, b\"}]}";
        let parts = json!([{ "on": true, "values": ["a", "b"] }]);
        let meant = json!({ "start_key": "6\u{A0}", "count": 3, "delay": 60, "parts": parts });
        assert_eq!(read(sent), Ok(meant));
    }

    #[test]
    fn a_field_that_is_commented_out_has_no_effect() {
        assert_eq!(read(r#"{"_count": 5}"#), Ok(json!({})));
        assert_eq!(read(r#"{"count": 3, "_count": 5}"#), Ok(json!({ "count": 3 })));
    }

    #[test]
    fn an_unknown_field_is_ignored_if_it_is_empty() {
        let sent = r#"{"count": 3, "ranges": [], "labels": {}, "group": "", "roles": null}"#;
        assert_eq!(read(sent), Ok(json!({ "count": 3 })));
        assert!(read(r#"{"count": 3, "enabled": false}"#).is_err());
    }

    #[test]
    fn what_is_not_understood_is_refused_by_its_field_or_its_line() {
        for (sent, why) in [
            (&br#"{"cuont": 3}"#[..], "no field `cuont`"),
            (br#"{"parts": [{"value": ["a"]}]}"#, "no field `value`"),
            (br#"{"start_key": null}"#, "`start_key` is no text"),
            (br#"{"count": 2.5}"#, "`count` is no whole number"),
            (br#"{"count": 1, "count": 2}"#, "`count` is given two values"),
            (br#"{"start_key": "61", "startKey": "62"}"#, "`start_key` is given two values"),
            (b"{\n\"start_key\": \"\xE9\"}", "line 2 is not UTF-8"),
            (b"{\n// why\n}", "line 2 column 1; JSON has no comments"),
            ("{“count”: 3}".as_bytes(), "straight double quotes"),
        ] {
            let refused = read(sent).unwrap_err();
            assert!(refused.contains(why), "{refused}");
        }
    }
}
