//! The forms in which callers name keys and ranges, and their one validation.

use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::ops::{
    Range, RangeBounds, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive,
};

use bytes::Bytes;
use esker_common::text::display_key;
use esker_model::KeyRange;
use foundationdb_tuple::Subspace;

use crate::error::{ClientError, ErrorKind};
use crate::kv::after;

/// A range of keys, in any of the forms that calls accept. A bound is anything that is bytes.
///
/// | form | keys |
/// |---|---|
/// | `a..b`, `a..=b`, `a..`, `..b`, `..=b`, `..`, a pair of [`Bound`]s | as for a `BTreeMap` |
/// | [`prefix(p)`](prefix) | those that begin with `p` |
/// | `&subspace`, `subspace.range()` | the tuples in a [`Subspace`], without its own prefix as a key |
/// | a [`KeyRange`] | its keys |
///
/// A range is always written from its lower to its upper bound, also for a backward scan.
pub trait IntoKeyRange {
    /// The keys of the range; `None` if there are none, as in `a..a`.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] if the lower bound is above the upper bound.
    fn into_key_range(self) -> Result<Option<KeyRange>, ClientError>;
}

/// The keys that begin with `prefix`.
pub fn prefix(prefix: impl AsRef<[u8]>) -> KeyRange {
    let start = owned(prefix);
    let end = start.iter().rposition(|byte| *byte != u8::MAX).map(|last| {
        let mut end = start[..=last].to_vec();
        end[last] += 1;
        Bytes::from(end)
    });
    KeyRange::new(start, end).expect("the end has a greater byte than the start")
}

/// One key, as a range.
pub fn key(key: impl AsRef<[u8]>) -> KeyRange {
    let key = owned(key);
    let end = after(&key);
    KeyRange::new(key, Some(end)).expect("a longer key is greater")
}

/// The keys from `lower` up to `upper`, where an empty `upper` is no bound, as in the protocol.
pub fn between(lower: impl AsRef<[u8]>, upper: impl AsRef<[u8]>) -> (Bound<Bytes>, Bound<Bytes>) {
    let upper = owned(upper);
    (Included(owned(lower)), if upper.is_empty() { Unbounded } else { Excluded(upper) })
}

/// A caller's key or value, as the client keeps it.
pub(crate) fn owned(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}

/// The part of `range` that a scan has yet to read after `key`.
pub(crate) fn rest_after(range: &KeyRange, key: &Bytes, reverse: bool) -> Option<KeyRange> {
    if reverse {
        KeyRange::new(range.start().clone(), Some(key.clone())).ok()
    } else {
        KeyRange::new(after(key), range.end().cloned()).ok()
    }
}

fn of_bounds<K: AsRef<[u8]>>(range: impl RangeBounds<K>) -> Result<Option<KeyRange>, ClientError> {
    let (lower, upper) = (range.start_bound().map(owned), range.end_bound().map(owned));
    if let (Included(lower) | Excluded(lower), Included(upper) | Excluded(upper)) = (&lower, &upper)
        && lower > upper
    {
        let why = format!(
            "the range's lower bound {} is above its upper bound {}: exchange them",
            display_key(lower),
            display_key(upper)
        );
        return Err(ClientError::labelled(ErrorKind::InvalidInput, why));
    }
    let start = match lower {
        Included(key) => key,
        Excluded(key) => after(&key),
        Unbounded => Bytes::new(),
    };
    let end = match upper {
        Included(key) => Some(after(&key)),
        Excluded(key) => Some(key),
        Unbounded => None,
    };
    Ok(KeyRange::new(start, end).ok())
}

macro_rules! by_bounds {
    ($($range:ty),*) => {$(
        impl<K: AsRef<[u8]>> IntoKeyRange for $range {
            fn into_key_range(self) -> Result<Option<KeyRange>, ClientError> {
                of_bounds::<K>(self)
            }
        }
    )*};
}

by_bounds!(Range<K>, RangeInclusive<K>, RangeFrom<K>, RangeTo<K>, RangeToInclusive<K>);
by_bounds!((Bound<K>, Bound<K>));

impl IntoKeyRange for RangeFull {
    fn into_key_range(self) -> Result<Option<KeyRange>, ClientError> {
        Ok(Some(KeyRange::all()))
    }
}

impl IntoKeyRange for KeyRange {
    fn into_key_range(self) -> Result<Option<KeyRange>, ClientError> {
        Ok(Some(self))
    }
}

/// The result of [`Subspace::range`].
impl IntoKeyRange for (Vec<u8>, Vec<u8>) {
    fn into_key_range(self) -> Result<Option<KeyRange>, ClientError> {
        (self.0..self.1).into_key_range()
    }
}

impl IntoKeyRange for Subspace {
    fn into_key_range(self) -> Result<Option<KeyRange>, ClientError> {
        self.range().into_key_range()
    }
}

impl<R: IntoKeyRange + Clone> IntoKeyRange for &R {
    fn into_key_range(self) -> Result<Option<KeyRange>, ClientError> {
        R::into_key_range(self.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_at_the_first_key_that_does_not_begin_with_it() {
        let end = |start: &[u8]| prefix(start).end().cloned();
        assert_eq!(end(b"a/"), Some("a0".into()));
        assert_eq!(end(b"a\xff\xff"), Some("b".into()));
        assert_eq!((end(b"\xff"), end(b"")), (None, None));
    }

    #[test]
    fn bounds_select_the_keys_that_they_select_in_rust() {
        let keys = ["", "\0", "a", "a\0", "a\0\0", "b"];
        let bounds = || keys.into_iter().flat_map(|key| [Included(key), Excluded(key), Unbounded]);
        for pair in bounds().flat_map(|lower| bounds().map(move |upper| (lower, upper))) {
            let range = pair.into_key_range();
            if let (Included(a) | Excluded(a), Included(b) | Excluded(b)) = pair
                && a > b
            {
                assert_eq!(range.unwrap_err().kind(), ErrorKind::InvalidInput);
                continue;
            }
            let range = range.unwrap();
            for key in keys {
                let is_inside = range.as_ref().is_some_and(|range| range.contains(key.as_bytes()));
                assert_eq!(
                    is_inside,
                    RangeBounds::<&str>::contains(&pair, &key),
                    "{pair:?} {key:?}"
                );
            }
        }
    }

    #[test]
    fn a_subspace_holds_its_tuples_and_not_those_of_a_longer_name() {
        let users = Subspace::from("users");
        let range = (&users).into_key_range().unwrap().unwrap();
        assert!(range.contains(&users.pack(&(7, "name"))));
        assert!(!range.contains(&Subspace::from("users\0").pack(&7)));
    }
}
