//! JSON request bodies, and the types of the fields that several endpoints share.
//!
//! Each endpoint declares a serde struct that denies unknown fields, so a misspelt field is refused
//! instead of being ignored. An error names the field, or the line and column.

use std::collections::BTreeMap;
use std::fmt;

use axum::extract::{FromRequest, Request};
use bytes::Bytes;
use esker_common::setting::Unit;
use esker_common::text::{display_key, without_bom};
use esker_model::limits::MAX_ID;
use esker_model::{RegionId, StoreId};
use serde::de::{DeserializeOwned, Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::error::ApiError;
use super::input::hex_key;

/// The most ids or keys in one list.
const MAX_LIST_ITEMS: usize = 16_384;

/// A JSON body. The content type is not checked, because `curl -d` labels everything as a form.
pub struct JsonBody<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for JsonBody<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let sent = Bytes::from_request(request, state).await;
        let sent = sent.map_err(|error| ApiError::unread(error.status(), error.body_text()))?;
        parse(&sent).map(Self)
    }
}

fn parse<T: DeserializeOwned>(sent: &[u8]) -> Result<T, ApiError> {
    let mut json = serde_json::Deserializer::from_slice(without_bom(sent));
    let body = serde_path_to_error::deserialize(&mut json).map_err(field_error)?;
    json.end().map_err(|error| syntax_error(&error))?;
    Ok(body)
}

/// Converts a parsed body, for an endpoint whose fields depend on one of the body's values.
pub fn from_value<T: DeserializeOwned>(value: Value) -> Result<T, ApiError> {
    serde_path_to_error::deserialize(value).map_err(field_error)
}

fn field_error(error: serde_path_to_error::Error<serde_json::Error>) -> ApiError {
    if error.inner().is_data() {
        ApiError::invalid(format!("the body cannot be read: {error}"))
    } else {
        syntax_error(error.inner())
    }
}

fn syntax_error(error: &serde_json::Error) -> ApiError {
    ApiError::invalid(format!(
        "the body cannot be read: {error}; send standard JSON in UTF-8, with straight double quotes \
         and no comments"
    ))
}

/// An object whose names the caller chooses, such as labels. It refuses a name that appears twice,
/// where a plain map would silently keep the last value.
#[derive(Debug, Serialize)]
pub struct Object<T>(pub BTreeMap<String, T>);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(BTreeMap::new()))
    }
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for Object<T> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<Self, A::Error> {
        while let Some((name, value)) = entries.next_entry::<String, T>()? {
            if self.0.insert(name.clone(), value).is_some() {
                return Err(A::Error::custom(format_args!("duplicate field `{name}`")));
            }
        }
        Ok(self)
    }
}

/// A list of at most [`MAX_LIST_ITEMS`].
#[derive(Debug, Deserialize)]
#[serde(try_from = "Vec<T>", bound(deserialize = "T: Deserialize<'de>"))]
pub struct List<T>(pub Vec<T>);

impl<T> TryFrom<Vec<T>> for List<T> {
    type Error = String;

    fn try_from(items: Vec<T>) -> Result<Self, String> {
        if items.len() > MAX_LIST_ITEMS {
            return Err(format!(
                "{} items are too many: send at most {MAX_LIST_ITEMS}",
                items.len()
            ));
        }
        Ok(Self(items))
    }
}

/// The id of a region or a store.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "u64")]
pub struct Id(u64);

impl Id {
    pub fn region(self) -> RegionId {
        RegionId(self.0)
    }

    pub fn store(self) -> StoreId {
        StoreId(self.0)
    }
}

impl TryFrom<u64> for Id {
    type Error = String;

    fn try_from(id: u64) -> Result<Self, String> {
        match id {
            1..=MAX_ID => Ok(Self(id)),
            _ => Err(format!("{id} is not an id: ids range from 1 to {MAX_ID}")),
        }
    }
}

/// A key, sent in hexadecimal.
#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
pub struct Key(pub Bytes);

impl TryFrom<String> for Key {
    type Error = ApiError;

    fn try_from(digits: String) -> Result<Self, ApiError> {
        hex_key(digits.as_bytes()).map(Self)
    }
}

/// The keys of a list, as bytes.
pub fn keys(list: List<Key>) -> Vec<Bytes> {
    list.0.into_iter().map(|key| key.0).collect()
}

/// A whole number that may also be sent as a string. PD's tools quote 64-bit numbers, and a
/// duration may have a unit.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "expected a whole number, or a string")]
pub enum Amount {
    Number(u64),
    Text(String),
}

impl Amount {
    /// The amount in `unit`. `field` is its name, for the error.
    pub fn in_unit(&self, field: &str, unit: Unit) -> Result<u64, ApiError> {
        match self {
            Self::Number(number) => Ok(*number),
            Self::Text(text) => unit.parse(text).ok_or_else(|| {
                let (text, forms) = (display_key(text.as_bytes()), unit.other_forms());
                ApiError::invalid(format!("`{field}` is {text}: send a number such as 60{forms}"))
            }),
        }
    }
}

/// A weight or a rate: a number from 0 to [`MAX_REAL`].
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "f64")]
pub struct Real(pub f64);

/// Large enough for any weight or rate, and small enough that no conversion overflows.
const MAX_REAL: f64 = 1e9;

impl TryFrom<f64> for Real {
    type Error = String;

    fn try_from(number: f64) -> Result<Self, String> {
        if (0.0..=MAX_REAL).contains(&number) {
            Ok(Self(number))
        } else {
            Err(format!("{number:?} is out of range: it is a number from 0 to {MAX_REAL}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Sample {
        ids: Option<List<Id>>,
        key: Option<Key>,
        labels: Option<Object<String>>,
    }

    #[test]
    fn a_body_may_begin_with_a_byte_order_mark() {
        let sent = "\u{FEFF}{\"ids\": [7], \"key\": \"6D\", \"labels\": {\"zone\": \"a\"}}\r\n";
        let Sample { ids, key, labels } = parse(sent.as_bytes()).unwrap();
        assert_eq!(ids.unwrap().0[0].region(), RegionId(7));
        assert_eq!(key.unwrap().0, "m");
        assert_eq!(labels.unwrap().0["zone"], "a");
    }

    #[test]
    fn an_error_names_the_field_or_the_line() {
        for (sent, why) in [
            (&br#"{"idz": [3]}"#[..], "unknown field `idz`, expected one of `ids`"),
            (br#"{"ids": [1, 2.5]}"#, "ids[1]: invalid type"),
            (br#"{"ids": [0]}"#, "ids[0]: 0 is not an id"),
            (br#"{"key": "61", "key": "62"}"#, "duplicate field `key`"),
            (br#"{"labels": {"a": "1", "a": "2"}}"#, "duplicate field `a`"),
            (b"{\n\"key\": \"\xE9\"}", "line 2"),
            (b"{\n// why\n}", "line 2 column 1; send standard JSON"),
            (b"\xFF\xFE{\0}\0", "in UTF-8"),
            ("{“ids”: []}".as_bytes(), "straight double quotes"),
            (b"{} {}", "trailing characters"),
        ] {
            let refused = parse::<Sample>(sent).unwrap_err().to_string();
            assert!(refused.contains(why), "{refused}");
        }
    }
}
