//! The way of a scan through the regions.
//!
//! The bounds of regions are compared with the memcomparable forms of keys. A bound need not be such
//! a form itself, because raw keys share the regions. So a walk keeps both: the key at which it goes
//! on, and the place at which it looks for the region.

use std::sync::Arc;

use bytes::Bytes;
use esker_model::limits::KEYS_TOP;
use esker_model::memcomparable::encode;

use crate::error::ClientError;
use crate::kv::{At, Fence, KvClient, RegionRequest, Route, after};

pub(super) struct Walk {
    /// Upwards the next key that may be returned. Downwards the key above it, or empty for none.
    pub(super) cursor: Bytes,
    /// Upwards the key behind the last, or empty for none. Downwards the last key.
    pub(super) end: Bytes,
    pub(super) reverse: bool,
    /// `None` when there are no more regions.
    place: Option<Bytes>,
}

impl Walk {
    pub(super) fn new(cursor: Bytes, end: Bytes, reverse: bool) -> Self {
        let place = match reverse && cursor.is_empty() {
            true => Bytes::from_static(&KEYS_TOP),
            false => encode(&cursor),
        };
        Walk { cursor, end, reverse, place: Some(place) }
    }

    /// Asks the region in which the walk goes on. Returns `None` at the end of the range.
    pub(super) async fn ask<R: RegionRequest>(
        &self,
        kv: &KvClient,
        make: impl Fn() -> R,
    ) -> Result<Option<(Arc<Route>, R::Response)>, ClientError> {
        let (at, has_keys) = match self.reverse {
            true => (At::Below, self.cursor.is_empty() || self.cursor > self.end),
            false => (At::Key, self.end.is_empty() || self.cursor < self.end),
        };
        let Some(place) = self.place.as_ref().filter(|_| has_keys) else { return Ok(None) };
        kv.ask_place(at, place, &self.cursor, |_| make(), &mut Fence::default()).await.map(Some)
    }

    /// Goes on behind a key that was returned.
    pub(super) fn pass_key(&mut self, key: &Bytes) {
        self.cursor = if self.reverse { key.clone() } else { after(key) };
        self.place = Some(encode(&self.cursor));
    }

    /// Goes on behind a region that has no more keys.
    pub(super) fn pass_region(&mut self, route: &Route) {
        let range = &route.region.range;
        let bound = if self.reverse { Some(range.start()) } else { range.end() };
        let bound = bound.filter(|bound| bound[..] < KEYS_TOP[..]);
        self.cursor = bound.map(|bound| first_key_from(bound)).unwrap_or_default();
        self.place = match self.reverse {
            // An empty cursor would mean the last key again.
            true => bound.filter(|_| !self.cursor.is_empty()).cloned(),
            false => bound.map(|_| encode(&self.cursor)),
        };
    }
}

/// The least key whose memcomparable form is not below `bound`.
fn first_key_from(bound: &[u8]) -> Bytes {
    let mut key = Vec::with_capacity(bound.len());
    let mut rest = bound;
    while let Some((group, [0xff, more @ ..])) = rest.split_at_checked(8) {
        key.extend_from_slice(group);
        rest = more;
    }
    // Zeros at the end of the last group may be padding, or bytes of the key.
    let group = &rest[..rest.len().min(8)];
    key.extend_from_slice(
        &group[..group.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1)],
    );
    while encode(&key)[..] < *bound {
        key.push(0);
    }
    key.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_bound_divides_the_keys_where_it_divides_their_forms() {
        let mut keys = vec![Vec::new()];
        for stem in [&b""[..], b"a", b"abcdefg", b"abcdefgh", b"abcdefghi", b"\xff"] {
            for zeros in 0..11 {
                let key = [stem, &vec![0; zeros]].concat();
                keys.extend([[&key[..], b"\x01"].concat(), [&key[..], b"\xfa"].concat(), key]);
            }
        }
        let forms = keys.iter().map(|key| encode(key).to_vec());
        let longer = keys.iter().map(|key| [&encode(key)[..], b"\0"].concat());
        for bound in keys.iter().cloned().chain(forms).chain(longer) {
            let first = first_key_from(&bound);
            for key in &keys {
                assert_eq!(key[..] >= first[..], encode(key)[..] >= bound[..], "{bound:?} {key:?}");
            }
        }
    }
}
