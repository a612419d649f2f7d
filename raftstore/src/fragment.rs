//! Fragments: records that cover a range of keys, in the families [`Cf::FRAGMENTS`].
//!
//! The fragments of one family never overlap, and none crosses a region boundary. Each is stored
//! under the start of its range. So they belong to a region as ordinary pairs do, and snapshots,
//! merges and checksums need not know them. Only a split does: it divides the fragments
//! that its keys fall into. The payload means nothing to this crate.
//!
//! ```text
//! format: u8 | is_new: u8 | the length of the end: u16 | the end, empty if there is none | payload
//! ```

use bytes::Bytes;
use esker_common::text::display_key;
use esker_engine::{Cf, KvBatch, KvIter, KvSnapshot};
use esker_model::KeyRange;

use crate::error::StoreError;

const FORMAT: u8 = 1;

/// A fragment, borrowed from its stored form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fragment<'a> {
    pub start: &'a [u8],
    /// Above the start.
    pub end: Option<&'a [u8]>,
    /// Whether the write that stored it is news for watchers, and not a mere rearrangement.
    pub is_new: bool,
    pub payload: &'a [u8],
}

impl<'a> Fragment<'a> {
    /// The fragment that is stored under `start`.
    ///
    /// # Errors
    /// If it is malformed.
    pub fn decode(start: &'a [u8], stored: &'a [u8]) -> Result<Self, StoreError> {
        let parse = || {
            let [FORMAT, is_new, high, low, remaining @ ..] = stored else { return None };
            let length = u16::from_be_bytes([*high, *low]);
            let (end, payload) = remaining.split_at_checked(length.into())?;
            let end = (!end.is_empty()).then_some(end);
            let fragment = Fragment { start, end, is_new: *is_new != 0, payload };
            fragment.is_above(start).then_some(fragment)
        };
        parse().ok_or_else(|| StoreError::Corrupt {
            what: format!("the range record at {}", display_key(start)),
            why: "it is malformed".into(),
        })
    }

    /// The value to store under the start.
    ///
    /// # Panics
    /// If the end is longer than any key.
    pub fn encode(&self) -> Vec<u8> {
        let end = self.end.unwrap_or_default();
        let length = u16::try_from(end.len()).expect("a bound is about as long as a key");
        [&[FORMAT, self.is_new.into()], &length.to_be_bytes(), end, self.payload].concat()
    }

    /// Whether the end lies above `key`.
    pub fn is_above(&self, key: &[u8]) -> bool {
        self.end.is_none_or(|end| key < end)
    }

    /// A copy of the range.
    ///
    /// # Panics
    /// If the end is not above the start, which is impossible for a decoded fragment.
    pub fn range(&self) -> KeyRange {
        let own = Bytes::copy_from_slice;
        KeyRange::new(own(self.start), self.end.map(own)).expect("a fragment is never empty")
    }
}

/// A cursor over the fragments of one family, in key order.
pub struct Fragments(KvIter);

impl Fragments {
    /// A cursor over the fragments that begin at or after `lowest`, such as the start of a region.
    /// It is not positioned yet.
    pub fn new(view: &KvSnapshot, cf: Cf, lowest: &[u8]) -> Fragments {
        Fragments(view.iter(cf, lowest, None))
    }

    /// Moves to the only fragment that can contain `key`: the last one that begins at or before it.
    pub fn seek_for(&mut self, key: &[u8]) {
        self.0.seek_for_prev(key);
    }

    /// Moves to the first fragment that ends above `key`.
    ///
    /// # Errors
    /// As [`here`](Self::here).
    pub fn seek(&mut self, key: &[u8]) -> Result<(), StoreError> {
        self.seek_for(key);
        if !self.here()?.is_some_and(|fragment| fragment.is_above(key)) {
            self.0.seek(key);
        }
        Ok(())
    }

    /// Moves to the next fragment. There must be a current one.
    pub fn advance(&mut self) {
        self.0.next();
    }

    /// The current fragment, or `None` at the end.
    ///
    /// # Errors
    /// If the disk fails, or the fragment is malformed.
    pub fn here(&self) -> Result<Option<Fragment<'_>>, StoreError> {
        self.0.valid()?.then(|| Fragment::decode(self.0.key(), self.0.value())).transpose()
    }
}

/// Divides the fragments of the region with this range at `keys`, which are in ascending order.
pub(crate) fn divide(
    view: &KvSnapshot,
    region: &KeyRange,
    keys: &[Bytes],
    batch: &mut KvBatch,
) -> Result<(), StoreError> {
    for cf in Cf::FRAGMENTS {
        let mut fragments = Fragments::new(view, cf, region.start());
        let mut previous: &[u8] = region.start();
        for key in keys {
            fragments.seek_for(key);
            let crossing = fragments.here()?.filter(|it| *it.start < **key && it.is_above(key));
            if let Some(whole) = crossing.map(|whole| Fragment { is_new: false, ..whole }) {
                // If the previous key has divided the same fragment, this replaces its upper part.
                let lower = Fragment { start: whole.start.max(previous), end: Some(key), ..whole };
                for part in [lower, Fragment { start: key, ..whole }] {
                    batch.put(cf, part.start, &part.encode());
                }
            }
            previous = key;
        }
    }
    Ok(())
}
