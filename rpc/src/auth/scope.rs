//! The keys of a tenant. Keys and bounds flow in as clients write them in requests, never in stored form.

use bytes::Bytes;
use esker_model::KeyRange;

use crate::proto::kvrpcpb::{ApiVersion, Context};

/// How a key of a request is stored. Equal bytes name different data in different kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyKind {
    /// A raw key of API version 1. Such a client sees the raw keys of keyspaces in stored form.
    Raw,
    /// A raw key of API version 2, with its keyspace's four bytes.
    KeyspaceRaw,
    /// A transactional key of either version.
    Txn,
}

impl KeyKind {
    /// The kind of the keys of a raw request with this context.
    pub fn raw(context: Option<&Context>) -> KeyKind {
        match context.map(Context::api_version) {
            Some(ApiVersion::V2) => KeyKind::KeyspaceRaw,
            _ => KeyKind::Raw,
        }
    }
}

/// A tenant's raw and transactional keys. Each set is one range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyScope {
    /// `None` if it has no keys.
    raw_kind: Option<KeyKind>,
    raw: KeyRange,
    txn: KeyRange,
}

impl KeyScope {
    /// The keys of API version 1 that begin with `prefix`.
    pub fn of_prefix(prefix: &[u8]) -> KeyScope {
        KeyScope {
            raw_kind: Some(KeyKind::Raw),
            raw: beginning_with(prefix),
            txn: beginning_with(prefix),
        }
    }

    /// The keys of the keyspace with this id.
    pub fn of_keyspace(id: u32) -> KeyScope {
        let [_, high, middle, low] = id.to_be_bytes();
        let range = |mode| {
            let [_, a, b, c] = (id + 1).to_be_bytes();
            let bound = |bytes: [u8; 4]| Bytes::copy_from_slice(&bytes);
            // Clients end a keyspace's range at the full four-byte prefix of the next keyspace.
            KeyRange::new(bound([mode, high, middle, low]), Some(bound([mode, a, b, c])))
                .unwrap_or_else(|_| beginning_with(&[mode, high, middle, low]))
        };
        KeyScope { raw_kind: Some(KeyKind::KeyspaceRaw), raw: range(b'r'), txn: range(b'x') }
    }

    /// The id of the keyspace, if these are the keys of one.
    pub fn keyspace_id(&self) -> Option<u32> {
        let [_, high, middle, low] = *self.txn.start().first_chunk()?;
        let id = u32::from_be_bytes([0, high, middle, low]);
        (self.raw_kind == Some(KeyKind::KeyspaceRaw)).then_some(id)
    }

    /// No keys at all.
    pub(super) fn empty() -> KeyScope {
        KeyScope { raw_kind: None, raw: KeyRange::all(), txn: KeyRange::all() }
    }

    /// The tenant's keys of one kind; `None` if it has none.
    pub fn range(&self, kind: KeyKind) -> Option<&KeyRange> {
        match (kind, self.raw_kind?) {
            (KeyKind::Txn, _) => Some(&self.txn),
            (raw, own) => (raw == own).then_some(&self.raw),
        }
    }

    /// Whether the key is the tenant's.
    pub fn contains(&self, kind: KeyKind, key: &[u8]) -> bool {
        self.range(kind).is_some_and(|range| range.contains(key))
    }

    /// Whether all keys from `start` up to `end` are the tenant's. An empty end is no end.
    pub fn contains_range(&self, kind: KeyKind, start: &[u8], end: &[u8]) -> bool {
        self.range(kind).is_some_and(|range| {
            *start >= **range.start()
                && range.end().is_none_or(|own| !end.is_empty() && *end <= **own && *start <= **own)
        })
    }
}

fn beginning_with(prefix: &[u8]) -> KeyRange {
    let start = Bytes::copy_from_slice(prefix);
    let end = prefix.iter().rposition(|byte| *byte < u8::MAX).map(|last| {
        let mut end = prefix[..=last].to_vec();
        end[last] += 1;
        Bytes::from(end)
    });
    KeyRange::new(start, end).expect("the successor of a prefix is above it")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key(longest: usize) -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(vec![0, 1, 0xFE, 0xFF]), 0..=longest)
    }

    proptest! {
        #[test]
        fn a_prefix_has_exactly_the_keys_that_begin_with_it(
            prefix in key(2), start in key(3), end in key(3), key in key(4),
        ) {
            let scope = KeyScope::of_prefix(&prefix);
            prop_assert_eq!(scope.contains(KeyKind::Raw, &key), key.starts_with(&prefix));
            prop_assert!(!scope.contains(KeyKind::KeyspaceRaw, &key));
            if scope.contains_range(KeyKind::Txn, &start, &end) && key >= start {
                prop_assert!(key.starts_with(&prefix) || (!end.is_empty() && key >= end));
            }
        }
    }

    #[test]
    fn a_keyspace_has_no_keys_of_version_1_and_ends_at_the_next() {
        let scope = KeyScope::of_keyspace(255);
        assert!(scope.contains(KeyKind::KeyspaceRaw, b"r\0\0\xFFk"));
        assert!(!scope.contains(KeyKind::Raw, b"r\0\0\xFFk"));
        assert!(!scope.contains(KeyKind::Txn, b"r\0\0\xFFk"));
        assert!(scope.contains_range(KeyKind::Txn, b"x\0\0\xFF", b"x\0\x01\0"));
        assert!(!scope.contains_range(KeyKind::Txn, b"x\0\0\xFF", b"x\0\x01\0\0"));
        assert!(!scope.contains_range(KeyKind::Txn, b"x\0\0\xFF", b""));
    }
}
