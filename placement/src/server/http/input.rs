//! HTTP request parsing: the path and the query. Both are checked and bounded here.
//!
//! Keys are bytes, and not always text. In a path or a query they are percent-encoded, or
//! hexadecimal with `format=hex`. In a body they are always hexadecimal.

use std::convert::Infallible;
use std::ops::RangeInclusive;

use axum::extract::{FromRequestParts, Path};
use axum::http::request::Parts;
use bytes::Bytes;
use esker_common::setting::{Unit, parse_bool};
use esker_model::limits::{MAX_BOUND_BYTES, MAX_ID};
use esker_model::{KeyRange, MemberId, RegionId, StoreId};
use esker_rpc::convert;
use percent_encoding::percent_decode;
use serde::de::DeserializeOwned;

use super::error::ApiError;
use crate::keyspaces::MAX_KEYSPACE_ID;

/// The largest `limit` that a request may ask for.
pub const MAX_LIMIT: u64 = 10_240;
/// The `limit` of a request that has none.
const DEFAULT_LIMIT: u64 = 16;
/// Parameters that scripts add to any URL, and that do not change what is asked.
const NEUTRAL_PARAMETERS: &[&str] = &["_", "pretty", "t", "nocache", "cachebust", "request_id"];

/// Percent-encoded bytes, in which a plus sign stands for a space.
fn decoded(text: &str) -> Vec<u8> {
    percent_decode(text.replace('+', " ").as_bytes()).collect()
}

/// Whether `sent` is the parameter `name`. Case, dashes and underscores are ignored, because PD has
/// `startKey` on some routes and `start_key` on others. A key's name may end in `hex`.
fn is_spelling(sent: &str, name: &str) -> bool {
    let letters = |text: &str| text.replace(['-', '_'], "").to_ascii_lowercase();
    // Users disable a parameter by a leading underscore, so that spelling must never take effect.
    let is_disabled = sent.starts_with('_');
    let (sent, name) = (letters(sent), letters(name));
    let is_hex_key = name.ends_with("key") && sent.strip_suffix("hex") == Some(name.as_str());
    !is_disabled && (sent == name || is_hex_key)
}

fn checked_key(key: Vec<u8>) -> Result<Bytes, ApiError> {
    if key.len() > MAX_BOUND_BYTES {
        let size = key.len();
        return Err(ApiError::invalid(format!(
            "a key of {size} bytes: none is longer than {MAX_BOUND_BYTES}"
        )));
    }
    Ok(key.into())
}

/// A key in hexadecimal.
pub fn hex_key(text: &[u8]) -> Result<Bytes, ApiError> {
    let digits = text.trim_ascii();
    let key = hex::decode(digits.strip_prefix(b"0x").unwrap_or(digits)).map_err(|_| {
        let text = esker_common::text::display_key(text);
        ApiError::invalid(format!("{text} is not a key in hexadecimal"))
    })?;
    checked_key(key)
}

/// The range from `start` to `end`. An empty `end` means unbounded.
pub fn range(start: Bytes, end: Bytes) -> Result<KeyRange, ApiError> {
    convert::key_range(start, end).map_err(|error| ApiError::invalid(error.to_string()))
}

/// The parameter in a request's path, or a tuple of several.
pub struct InPath<T = String>(pub T);

impl<S: Send + Sync, T: DeserializeOwned + Send> FromRequestParts<S> for InPath<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        match Path::<T>::from_request_parts(parts, state).await {
            Ok(Path(part)) => Ok(Self(part)),
            Err(error) => Err(ApiError::invalid(error.body_text())),
        }
    }
}

impl InPath {
    fn id(&self, what: &str) -> Result<u64, ApiError> {
        match self.0.parse() {
            Ok(id @ 1..=MAX_ID) => Ok(id),
            _ => Err(ApiError::invalid(format!("`{}` is not a {what} id", self.0))),
        }
    }

    pub fn region(&self) -> Result<RegionId, ApiError> {
        self.id("region").map(RegionId)
    }

    pub fn store(&self) -> Result<StoreId, ApiError> {
        self.id("store").map(StoreId)
    }

    pub fn member(&self) -> Result<MemberId, ApiError> {
        self.id("member").map(MemberId)
    }

    /// The id of a key space, which may be zero.
    pub fn keyspace(&self) -> Result<u32, ApiError> {
        match self.0.parse() {
            Ok(id @ 0..=MAX_KEYSPACE_ID) => Ok(id),
            _ => Err(ApiError::invalid(format!("`{}` is not a keyspace id", self.0))),
        }
    }
}

/// The parameters of a request's query string.
#[derive(Debug, Default)]
pub struct Query(Vec<(String, Vec<u8>)>);

impl<S: Send + Sync> FromRequestParts<S> for Query {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self::parse(parts.uri.query().unwrap_or_default()))
    }
}

/// Refuses any query parameter, for a change that takes none. For example, `DELETE
/// operators?region_id=5` must not cancel all operators.
pub struct NoQuery;

impl<S: Send + Sync> FromRequestParts<S> for NoQuery {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        Query::parse(parts.uri.query().unwrap_or_default()).only(&[]).map(|()| Self)
    }
}

impl Query {
    fn parse(query: &str) -> Self {
        let pairs = query.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            (String::from_utf8_lossy(&decoded(name)).into_owned(), decoded(value))
        });
        Self(pairs.collect())
    }

    /// Refuses a parameter that the endpoint does not know, and would otherwise ignore.
    pub fn only(&self, names: &[&str]) -> Result<(), ApiError> {
        let is_known = |sent: &str| {
            NEUTRAL_PARAMETERS.contains(&sent) || names.iter().any(|name| is_spelling(sent, name))
        };
        match self.0.iter().find(|(sent, _)| !is_known(sent)) {
            Some((sent, _)) => {
                let sent = esker_common::text::display_key(sent.as_bytes());
                let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
                Err(ApiError::invalid(format!(
                    "there is no parameter `{sent}` here; there are {names}"
                )))
            }
            None => Ok(()),
        }
    }

    fn get(&self, name: &str) -> Option<&[u8]> {
        self.0.iter().find(|(sent, _)| is_spelling(sent, name)).map(|(_, value)| value.as_slice())
    }

    /// Whether the parameter is present, with any value.
    pub fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// A boolean parameter. `false` if it is missing.
    pub fn flag(&self, name: &str) -> Result<bool, ApiError> {
        let text = self.text(name);
        let flag = if text.is_empty() { Some(false) } else { parse_bool(&text) };
        flag.ok_or_else(|| ApiError::invalid(format!("{name} = {text} is neither true nor false")))
    }

    /// All values of a repeated parameter.
    pub fn texts(&self, name: &str) -> Vec<String> {
        let values = self.0.iter().filter(|(sent, _)| is_spelling(sent, name));
        values.map(|(_, value)| String::from_utf8_lossy(value).into_owned()).collect()
    }

    /// A parameter's value. Empty if it is missing.
    pub fn text(&self, name: &str) -> String {
        String::from_utf8_lossy(self.get(name).unwrap_or_default()).into_owned()
    }

    /// A number within `range`, if the parameter is present.
    pub fn number(&self, name: &str, range: RangeInclusive<u64>) -> Result<Option<u64>, ApiError> {
        self.amount(name, Unit::Count, range)
    }

    /// An amount of `unit` within `range`, if the parameter is present.
    pub fn amount(
        &self,
        name: &str,
        unit: Unit,
        range: RangeInclusive<u64>,
    ) -> Result<Option<u64>, ApiError> {
        let text = self.text(name);
        match unit.parse(&text) {
            _ if text.is_empty() => Ok(None),
            Some(number) if range.contains(&number) => Ok(Some(number)),
            _ => Err(ApiError::invalid(format!(
                "{name} = {text} is out of range: it is a whole number from {} to {}{}",
                range.start(),
                range.end(),
                unit.other_forms()
            ))),
        }
    }

    /// The most items that the response may list.
    pub fn limit(&self) -> Result<usize, ApiError> {
        let limit = self.number("limit", 1..=MAX_LIMIT)?.unwrap_or(DEFAULT_LIMIT);
        Ok(usize::try_from(limit).unwrap_or(usize::MAX))
    }

    /// A key. Under a name such as `end_key_hex` it is hexadecimal. Empty if the parameter is
    /// missing.
    pub fn key(&self, name: &str) -> Result<Bytes, ApiError> {
        match self.get(&format!("{name}_hex")) {
            Some(digits) => hex_key(digits),
            None => self.as_key(self.get(name).unwrap_or_default()),
        }
    }

    /// A key in hexadecimal, whatever the format.
    pub fn hex_key(&self, name: &str) -> Result<Bytes, ApiError> {
        hex_key(self.get(name).unwrap_or_default())
    }

    /// The key in the last part of a path, which is encoded like a value.
    pub fn key_in_path(&self, path: &str) -> Result<Bytes, ApiError> {
        let last = path.rsplit('/').next().unwrap_or_default();
        self.as_key(&decoded(last))
    }

    fn as_key(&self, value: &[u8]) -> Result<Bytes, ApiError> {
        match self.get("format") {
            Some(b"hex") => hex_key(value),
            None | Some(b"" | b"raw") => checked_key(value.to_vec()),
            Some(other) => {
                let other = String::from_utf8_lossy(other);
                Err(ApiError::invalid(format!("`{other}` is not a key format: choose raw or hex")))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_all_bytes_come_as_they_were_meant() {
        let query = Query::parse("key=a+b%2B%00%FF&end_key=%7a&limit=7&x");
        assert_eq!(query.key("key").unwrap(), &b"a b+\0\xff"[..]);
        assert_eq!(query.key("end_key").unwrap(), &b"z"[..]);
        assert_eq!(query.key("other").unwrap(), &b""[..]);
        assert!(query.has("x") && !query.has("y"));
        assert_eq!(query.key_in_path("/region/key/%80%2Fa").unwrap(), &b"\x80/a"[..]);
        let query = Query::parse("format=hex&key=00fFa0&odd=abc&none=zz");
        assert_eq!(query.key("key").unwrap(), &b"\0\xff\xa0"[..]);
        assert!(query.key("odd").is_err() && query.key("none").is_err());
        assert!(Query::parse("format=base64&key=a").key("key").is_err());
        let long = format!("key={}", "k".repeat(MAX_BOUND_BYTES + 1));
        assert!(Query::parse(&long).key("key").is_err());
    }

    #[test]
    fn a_parameter_is_read_as_meant_or_refused_unless_it_is_neutral() {
        let query = Query::parse("key=61&endKeyHex=62&pretty&t=1700000000");
        assert!(query.only(&["key", "end_key"]).is_ok());
        assert_eq!(query.key("key").unwrap(), &b"61"[..]);
        assert_eq!(query.key("end_key").unwrap(), &b"b"[..]);
        assert!(Query::parse("limti=5").only(&["limit"]).is_err());
    }

    #[test]
    fn a_list_limit_is_bounded_at_both_ends() {
        assert_eq!(Query::parse("").limit().unwrap(), 16);
        assert_eq!(Query::parse("limit=10240").limit().unwrap(), 10_240);
        for wrong in ["0", "10241", "1000000000", "-1", "1e3", "x", "99999999999999999999999"] {
            assert!(Query::parse(&format!("limit={wrong}")).limit().is_err(), "{wrong}");
        }
    }
}
