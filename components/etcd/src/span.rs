//! Spans of etcd's keys.

use bytes::Bytes;

/// The keys from `start` up to `end`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Span {
    pub start: Bytes,
    /// Exclusive. `None` for no end.
    pub end: Option<Bytes>,
}

/// The smallest key above `key`.
pub fn successor(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}

impl Span {
    /// The span of a request's `key` and `range_end`. It copies them, so it does not keep the
    /// request in memory.
    pub fn new(key: &[u8], range_end: &[u8]) -> Span {
        let end = match range_end {
            [] => Some(successor(key)),
            [0] => None,
            end => Some(Bytes::copy_from_slice(end)),
        };
        Span { start: Bytes::copy_from_slice(key), end }
    }

    /// The keys that begin with `prefix`.
    pub fn prefix(prefix: &[u8]) -> Span {
        let last = prefix.iter().rposition(|byte| *byte < u8::MAX);
        let end = last.map(|last| [&prefix[..last], &[prefix[last] + 1][..]].concat().into());
        Span { start: Bytes::copy_from_slice(prefix), end }
    }

    /// The `range_end` of a request for this span.
    pub fn range_end(&self) -> Bytes {
        self.end.clone().unwrap_or(Bytes::from_static(b"\0"))
    }

    /// The only key of the span, if it has exactly one.
    pub fn key(&self) -> Option<&Bytes> {
        let end = self.end.as_ref()?;
        (end.strip_suffix(b"\0") == Some(&self.start[..])).then_some(&self.start)
    }

    pub fn is_empty(&self) -> bool {
        !self.is_below_end(&self.start)
    }

    pub fn is_below_end(&self, key: &[u8]) -> bool {
        self.end.as_ref().is_none_or(|end| *key < end[..])
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.start[..] <= *key && self.is_below_end(key)
    }

    pub fn overlaps(&self, other: &Span) -> bool {
        let first = (&self.start).max(&other.start);
        self.is_below_end(first) && other.is_below_end(first)
    }

    /// Whether every key of `other` is in this span.
    pub fn covers(&self, other: &Span) -> bool {
        let ends_within = match (&self.end, &other.end) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(end), Some(other)) => other <= end,
        };
        self.start <= other.start && ends_within
    }

    /// The bytes with which every key of the span begins.
    pub fn common_prefix(&self) -> Bytes {
        let end = self.end.as_deref().unwrap_or_default();
        self.start.slice(..self.start.iter().zip(end).take_while(|(a, b)| a == b).count())
    }

    /// The size of the span's bounds.
    pub fn bytes(&self) -> usize {
        self.start.len() + self.end.as_ref().map_or(0, Bytes::len)
    }
}
