//! Fields of rows: their names, and how their text stands for bytes and times.

use std::borrow::Cow;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::alphabet::{STANDARD, URL_SAFE};
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use esker_common::setting::{Unit, parse_number};
use esker_common::text::Printable;

/// The longest time to live, as in `esker kv put`: a hundred years.
const MAX_TTL_S: u64 = 36_500 * 86_400;

/// The last second that RFC 3339 can write.
const MAX_EXPIRY_S: u64 = 253_402_300_799;

/// The numbers that are accepted as seconds since 1970. A smaller one is probably a spreadsheet's count
/// of days or a time to live, and a larger one is probably in milliseconds.
const UNIX_SECONDS: std::ops::Range<u64> = 1_000_000_000..10_000_000_000;

/// The bytes of a field that a message quotes.
const MAX_QUOTED_BYTES: usize = 40;

const ANY_PADDING: GeneralPurposeConfig =
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
const BASE64: GeneralPurpose = GeneralPurpose::new(&STANDARD, ANY_PADDING);
const BASE64_URL: GeneralPurpose = GeneralPurpose::new(&URL_SAFE, ANY_PADDING);

/// How the text of a field stands for bytes. A field's name can say it, as in `value_hex`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Encoding {
    /// The text itself, in UTF-8.
    #[default]
    Text,
    /// Text in which `\xNN` stands for any byte and `\\` for a backslash, as on the command line.
    Escaped,
    /// Two hexadecimal digits for each byte.
    Hex,
    /// Base64. Both alphabets are read, with or without padding.
    Base64,
}

impl Encoding {
    /// What follows `key` or `value` in the name of a field.
    pub(super) fn suffix(self) -> &'static str {
        match self {
            Encoding::Text => "",
            Encoding::Escaped => "_escaped",
            Encoding::Hex => "_hex",
            Encoding::Base64 => "_base64",
        }
    }

    /// The bytes that a text stands for. An error continues "the key …".
    pub(super) fn decode(self, text: &str) -> Result<Vec<u8>, String> {
        // An apostrophe tells a spreadsheet that a cell is text. Long base64 is often wrapped.
        let digits = || -> String {
            text.trim().trim_start_matches('\'').split(char::is_whitespace).collect()
        };
        let refused = |name| format!("{} is not {name}", quoted(text));
        match self {
            Encoding::Text => Ok(text.into()),
            Encoding::Escaped => unescape(text).ok_or_else(|| {
                refused("escaped text: write \\\\ for a backslash and \\xNN for a byte")
            }),
            Encoding::Hex => hex::decode(text)
                .or_else(|_| {
                    let digits = digits();
                    let bare = ["0x", "0X", "\\x"].iter().find_map(|x| digits.strip_prefix(x));
                    hex::decode(bare.unwrap_or(&digits))
                })
                .map_err(|_| refused("hexadecimal, with two digits for each byte")),
            Encoding::Base64 => BASE64
                .decode(text)
                .or_else(|_| BASE64.decode(digits()))
                .or_else(|_| BASE64_URL.decode(digits()))
                .map_err(|_| refused("base64")),
        }
    }

    /// The text that stands for bytes. `None` if they are to be text, and are not UTF-8.
    pub(super) fn encode(self, bytes: &[u8]) -> Option<String> {
        let is_plain = || bytes.iter().all(|byte| matches!(byte, b' '..=b'[' | b']'..=b'~'));
        match self {
            Encoding::Escaped if !is_plain() => Some(Printable(bytes).to_string()),
            Encoding::Text | Encoding::Escaped => String::from_utf8(bytes.to_vec()).ok(),
            Encoding::Hex => Some(hex::encode(bytes)),
            Encoding::Base64 => Some(BASE64.encode(bytes)),
        }
    }
}

fn unescape(mut text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len());
    while let Some((literal, escape)) = text.split_once('\\') {
        bytes.extend_from_slice(literal.as_bytes());
        let mut byte = *b"\\";
        text = match escape.strip_prefix('\\') {
            Some(after) => after,
            None => {
                let (digits, after) = escape.strip_prefix('x')?.split_at_checked(2)?;
                hex::decode_to_slice(digits, &mut byte).ok()?;
                after
            }
        };
        bytes.push(byte[0]);
    }
    bytes.extend_from_slice(text.as_bytes());
    Some(bytes)
}

/// What a field is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Key,
    Value,
    Ttl,
    Expiry,
}

impl Role {
    pub const ALL: [Role; 4] = [Role::Key, Role::Value, Role::Ttl, Role::Expiry];

    /// The standard name of the field.
    pub fn name(self) -> &'static str {
        ["key", "value", "ttl", "expires_at"][self as usize]
    }

    /// The role of a standard name in its [`normal`] form, and the encoding if the name has one.
    pub fn of(name: &str) -> Option<(Role, Option<Encoding>)> {
        let (stem, encoding) = split_encoding(name);
        match (stem, encoding) {
            ("key", _) => Some((Role::Key, encoding)),
            ("value", _) => Some((Role::Value, encoding)),
            ("ttl" | "ttl_s" | "ttl_seconds", None) => Some((Role::Ttl, None)),
            ("expires_at" | "expiresat", None) => Some((Role::Expiry, None)),
            _ => None,
        }
    }
}

fn split_encoding(name: &str) -> (&str, Option<Encoding>) {
    let split = |encoding: Encoding| Some((name.strip_suffix(encoding.suffix())?, Some(encoding)));
    let named = [Encoding::Escaped, Encoding::Hex, Encoding::Base64];
    named.into_iter().find_map(split).unwrap_or((name, None))
}

/// Normalizes a name, by removing what users and programs vary: case, padding and the punctuation
/// between words.
pub(super) fn normal(name: &str) -> Cow<'_, str> {
    let is_plain = |word: &str| {
        !word.is_empty() && word.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9'))
    };
    if name.split('_').all(is_plain) {
        return name.into();
    }
    let is_gap = |c: char| c.is_whitespace() || "\u{200B}\u{2060}\u{FEFF}_-:()[]#*'".contains(c);
    let words: Vec<&str> = name.split(is_gap).filter(|word| !word.is_empty()).collect();
    words.join("_").to_lowercase().into()
}

/// The beginning of a text, for a message.
pub(super) fn quoted(text: impl AsRef<[u8]>) -> String {
    let text = text.as_ref();
    let more = if text.len() > MAX_QUOTED_BYTES { "…" } else { "" };
    format!("`{}{more}`", Printable(&text[..text.len().min(MAX_QUOTED_BYTES)]))
}

/// Parses a time to live into seconds. An empty text and zero mean none.
pub(super) fn parse_ttl(text: &str) -> Result<Option<u64>, String> {
    let text = text.trim().trim_start_matches('\'');
    if text.is_empty() {
        return Ok(None);
    }
    // Tools save a column with gaps as floating point, so accept a zero fraction. Refuse `3.000` and
    // `3,600`, whose meaning depends on the locale.
    let whole = [".0", ",0", ".00", ",00"].iter().find_map(|zero| text.strip_suffix(zero));
    let whole = whole.unwrap_or(text);
    let seconds = Unit::Seconds.parse(whole).filter(|_| !whole.contains([',', '.']));
    match seconds.or_else(|| parse_scientific(text)) {
        Some(seconds) if seconds <= MAX_TTL_S => Ok(Some(seconds).filter(|seconds| *seconds > 0)),
        _ => Err(format!(
            "{} is not a time to live: write whole seconds without separators, or a time such as \
             90m, up to 100 years",
            quoted(text)
        )),
    }
}

/// A whole number as a spreadsheet writes it in a narrow column, such as `8.64E+04`.
fn parse_scientific(text: &str) -> Option<u64> {
    let number: f64 = text.replace(',', ".").parse().ok().filter(|_| text.contains(['e', 'E']))?;
    (number >= 0.0 && number.fract() == 0.0).then_some(number as u64)
}

/// Parses a time into whole seconds since 1970. An empty text and zero mean never.
pub(super) fn parse_expiry(text: &str) -> Result<Option<u64>, String> {
    let text = text.trim().trim_start_matches('\'');
    let seconds = match parse_number(text) {
        _ if text.is_empty() => return Ok(None),
        Some(0) => return Ok(None),
        Some(seconds) => Some(seconds).filter(|seconds| UNIX_SECONDS.contains(seconds)),
        None => parse_rfc3339(text),
    };
    seconds.map(Some).ok_or_else(|| {
        format!(
            "{} is not a time with a zone: write it as 2030-01-31T12:00:00Z, or as seconds since 1970",
            quoted(text)
        )
    })
}

fn parse_rfc3339(text: &str) -> Option<u64> {
    let (local, east) = match text.strip_suffix(['Z', 'z']) {
        Some(local) => (local, 0),
        None => {
            let (local, offset) = text.split_at(text.rfind(['+', '-'])?);
            let digits = offset[1..].replacen(':', "", 1);
            let (hours, minutes) = digits.split_at_checked(2)?;
            let minutes = if minutes.is_empty() { "0" } else { minutes };
            let part = |digits: &str| digits.parse::<u8>().ok().filter(|n| *n < 60).map(i64::from);
            let east = part(hours)? * 3_600 + part(minutes)? * 60;
            (local.trim_end(), if offset.starts_with('+') { east } else { -east })
        }
    };
    unix_seconds(humantime::parse_rfc3339_weak(local).ok()?).checked_add_signed(-east)
}

pub(super) fn format_expiry(seconds: u64) -> String {
    let moment = UNIX_EPOCH + Duration::from_secs(seconds.min(MAX_EXPIRY_S));
    humantime::format_rfc3339_seconds(moment).to_string()
}

fn unix_seconds(moment: SystemTime) -> u64 {
    moment.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}
