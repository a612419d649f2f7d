//! The stored form of a raw value: one byte of flags, an optional expiry, and the user's bytes.
//!
//! ```text
//! flags: u8 | expires_at: u64 big-endian, seconds since the epoch (only if flags & 1) | value
//! ```
//!
//! The flags byte is present even without an expiry, so that a value without a time to live is
//! never mistaken for one that has one.

use bytes::{BufMut, Bytes};

const HAS_EXPIRY: u8 = 1;
const EXPIRY_BYTES: usize = 8;

/// A decoded raw value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawValue {
    pub value: Bytes,
    /// Seconds since the epoch at which the value ceases to exist.
    pub expires_at: Option<u64>,
}

/// A decoded raw value that borrows from its stored bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredValue<'a> {
    pub value: &'a [u8],
    /// Seconds since the epoch at which the value ceases to exist.
    pub expires_at: Option<u64>,
}

/// The error for stored bytes that are not a raw value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("stored raw value is malformed")]
pub struct MalformedRawValue;

impl RawValue {
    pub fn new(value: Bytes, expires_at: Option<u64>) -> Self {
        RawValue { value, expires_at }
    }

    pub fn encode(&self) -> Bytes {
        // Allocate the exact size. With spare capacity, `Bytes` would make a second allocation.
        let expiry_bytes = self.expires_at.map_or(0, |_| EXPIRY_BYTES);
        let mut out = Vec::with_capacity(1 + expiry_bytes + self.value.len());
        match self.expires_at {
            Some(at) => {
                out.put_u8(HAS_EXPIRY);
                out.put_u64(at);
            }
            None => out.put_u8(0),
        }
        out.put_slice(&self.value);
        out.into()
    }

    /// Reads a stored value without copying the user's bytes.
    ///
    /// # Errors
    /// When the bytes were not written by [`RawValue::encode`].
    pub fn decode(stored: Bytes) -> Result<Self, MalformedRawValue> {
        let StoredValue { value, expires_at } = StoredValue::read(&stored)?;
        let flags = stored.len() - value.len();
        Ok(RawValue::new(stored.slice(flags..), expires_at))
    }

    /// Whether the value still exists at `now` (seconds since the epoch).
    pub fn is_live(&self, now: u64) -> bool {
        is_live(self.expires_at, now)
    }

    /// Seconds left at `now`; zero when the value never expires.
    pub fn ttl(&self, now: u64) -> u64 {
        self.expires_at.map_or(0, |at| at.saturating_sub(now))
    }
}

impl<'a> StoredValue<'a> {
    /// # Errors
    /// When the bytes were not written by [`RawValue::encode`].
    pub fn read(stored: &'a [u8]) -> Result<Self, MalformedRawValue> {
        match stored.split_first() {
            Some((&0, value)) => Ok(StoredValue { value, expires_at: None }),
            Some((&HAS_EXPIRY, tail)) => {
                let (at, value) =
                    tail.split_first_chunk::<EXPIRY_BYTES>().ok_or(MalformedRawValue)?;
                Ok(StoredValue { value, expires_at: Some(u64::from_be_bytes(*at)) })
            }
            _ => Err(MalformedRawValue),
        }
    }

    /// Whether the value still exists at `now` (seconds since the epoch).
    pub fn is_live(&self, now: u64) -> bool {
        is_live(self.expires_at, now)
    }
}

fn is_live(expires_at: Option<u64>, now: u64) -> bool {
    expires_at.is_none_or(|at| now < at)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn encoding_round_trips(value: Vec<u8>, expires_at: Option<u64>) {
            let raw = RawValue::new(value.into(), expires_at);
            prop_assert_eq!(RawValue::decode(raw.encode()), Ok(raw));
        }

        #[test]
        fn arbitrary_bytes_never_panic(stored: Vec<u8>) {
            let _ = RawValue::decode(stored.into());
        }
    }

    #[test]
    fn a_value_ends_at_its_expiry_and_not_before() {
        let raw = RawValue::new(Bytes::from_static(b"v"), Some(10));
        assert!(raw.is_live(9) && !raw.is_live(10));
        assert_eq!(raw.ttl(4), 6);
    }
}
