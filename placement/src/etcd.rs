//! The key-value pairs that clients keep in placement through etcd's protocol. TiKV's Go clients
//! look there for the GC safe point. Placement gives no key a meaning.
//!
//! The inputs are the durable pairs, and puts. The outputs are the pairs to persist, and the
//! results of range reads. There is no I/O.
//!
//! **Revisions** begin at 1, and each put gets the next one, whichever member leads. No pair is
//! ever removed, so the latest revision is that of the most recently written pair. Earlier values
//! are not kept.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use esker_rpc::proto::mvccpb::KeyValue;
use thiserror::Error;

/// The maximum number of pairs, and the maximum sizes of a key and of a value.
pub const MAX_PAIRS: usize = 4_096;
pub const MAX_KEY_BYTES: usize = 1 << 10;
pub const MAX_VALUE_BYTES: usize = 64 << 10;
/// The maximum total size of all keys and values, so that all pairs fit in one response that any
/// gRPC client accepts.
pub const MAX_BYTES: usize = 2 << 20;

/// The range end that means "unbounded" in etcd's protocol.
const NO_END: &[u8] = b"\0";

/// Why a put was refused.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum PutError {
    #[error("the key has {size} bytes, but must have 1 to {MAX_KEY_BYTES}")]
    Key { size: usize },
    #[error("the value has {size} bytes, but the limit is {MAX_VALUE_BYTES}")]
    Value { size: usize },
    #[error(
        "the quota is exhausted: placement keeps {MAX_PAIRS} pairs with {MAX_BYTES} bytes; put data in the stores"
    )]
    Full,
}

/// All pairs, each with its revisions.
#[derive(Debug)]
pub struct EtcdPairs {
    pairs: BTreeMap<Bytes, KeyValue>,
    bytes: usize,
    revision: i64,
}

fn size(pair: &KeyValue) -> usize {
    pair.key.len() + pair.value.len()
}

impl EtcdPairs {
    /// Restores the durable pairs.
    pub fn resume(durable: Vec<KeyValue>) -> Self {
        let mut pairs = Self { pairs: BTreeMap::new(), bytes: 0, revision: 1 };
        durable.into_iter().for_each(|pair| pairs.apply(pair));
        pairs
    }

    /// The revision of the last put.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The pairs from `key` up to `end`, in key order. An empty end means that key alone, and a single zero
    /// byte means no end.
    pub fn range<'a>(&'a self, key: &'a [u8], end: &'a [u8]) -> impl Iterator<Item = &'a KeyValue> {
        let from = self.pairs.range::<[u8], _>((Bound::Included(key), Bound::Unbounded));
        from.map(|(_, pair)| pair).take_while(move |pair| match end {
            [] => pair.key == key,
            NO_END => true,
            end => pair.key[..] < *end,
        })
    }

    /// Validates a put, and returns the resulting pair. The caller makes it durable, and then calls
    /// [`EtcdPairs::apply`].
    pub fn plan(&self, key: &[u8], value: &[u8]) -> Result<KeyValue, PutError> {
        if !(1..=MAX_KEY_BYTES).contains(&key.len()) {
            return Err(PutError::Key { size: key.len() });
        }
        if value.len() > MAX_VALUE_BYTES {
            return Err(PutError::Value { size: value.len() });
        }
        let (old, revision) = (self.pairs.get(key), self.revision + 1);
        let bytes = self.bytes - old.map_or(0, size) + key.len() + value.len();
        if bytes > MAX_BYTES || old.is_none() && self.pairs.len() >= MAX_PAIRS {
            return Err(PutError::Full);
        }
        Ok(KeyValue {
            // Copy the bytes, because they are kept for long, and the caller's are slices of a
            // whole request.
            key: Bytes::copy_from_slice(key),
            value: Bytes::copy_from_slice(value),
            create_revision: old.map_or(revision, |old| old.create_revision),
            mod_revision: revision,
            version: old.map_or(0, |old| old.version) + 1,
            lease: 0,
        })
    }

    /// Applies a pair that has been made durable.
    pub fn apply(&mut self, pair: KeyValue) {
        self.revision = self.revision.max(pair.mod_revision);
        self.bytes += size(&pair);
        let old = self.pairs.insert(pair.key.clone(), pair);
        self.bytes -= old.as_ref().map_or(0, size);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(pairs: &mut EtcdPairs, key: usize, value: &[u8]) -> Result<(), PutError> {
        let pair = pairs.plan(format!("{key:04}").as_bytes(), value)?;
        pairs.apply(pair);
        Ok(())
    }

    #[test]
    fn pairs_are_bounded_and_an_existing_one_can_always_be_overwritten() {
        let mut pairs = EtcdPairs::resume(Vec::new());
        (0..MAX_PAIRS).for_each(|key| put(&mut pairs, key, b"old").unwrap());
        assert_eq!(put(&mut pairs, MAX_PAIRS, b""), Err(PutError::Full));
        assert_eq!(put(&mut pairs, 0, b"new"), Ok(()));
    }

    #[test]
    fn bytes_are_bounded_and_a_shorter_value_frees_some() {
        let (mut pairs, large) = (EtcdPairs::resume(Vec::new()), vec![0; MAX_VALUE_BYTES]);
        let kept = (0..).take_while(|key| put(&mut pairs, *key, &large).is_ok()).count();
        assert_eq!(kept, MAX_BYTES / MAX_VALUE_BYTES - 1, "the keys count, too");
        assert_eq!(put(&mut pairs, 0, &large), Ok(()));
        assert_eq!(put(&mut pairs, kept, &large), Err(PutError::Full));
        assert_eq!(put(&mut pairs, 0, b""), Ok(()));
        assert_eq!(put(&mut pairs, kept, &large), Ok(()));
    }
}
