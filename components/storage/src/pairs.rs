//! The buffer for the pairs of a response that may become large.

use bytes::{Bytes, BytesMut};
use esker_rpc::proto::kvrpcpb::{KeyError, KvPair};
use prost::Message;

use crate::StorageError;
use crate::reads::TimeSlice;

/// The size of the first block. Each further block is twice as large as the previous one.
const FIRST_BLOCK_BYTES: usize = 4 << 10;

/// Doubling stops at this size, and all later blocks have `LARGE_BLOCK_BYTES`.
const LAST_DOUBLED_BYTES: usize = 1 << 20;
const LARGE_BLOCK_BYTES: usize = 48 << 20;

/// Pairs whose keys and values are stored together in a few blocks of memory.
///
/// An allocation for each key and value would cost more than reading the pair, and the allocator
/// would keep that memory after it is freed. A large block is big enough that every allocator maps
/// it from the system and returns it. Only the written part of such a block uses memory.
#[derive(Debug, Default)]
pub(crate) struct Pairs {
    pairs: Vec<KvPair>,
    block: BytesMut,
    /// The initial capacity of the current block.
    block_bytes: usize,
    /// The size of the keys and values pushed since the last [`take`](Self::take).
    bytes: usize,
}

impl Pairs {
    pub fn len(&self) -> usize {
        self.pairs.len()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn push(&mut self, key: &[u8], value: &[u8]) -> &mut KvPair {
        self.bytes += key.len() + value.len();
        let (key, value) = (self.copy(key), self.copy(value));
        self.pairs.push_mut(KvPair { key, value, ..KvPair::default() })
    }

    /// Adds a key that cannot be read, with its error. Fails if the response quota cannot cover the
    /// error.
    pub fn push_error(
        &mut self,
        slice: &mut TimeSlice,
        key: &[u8],
        error: Box<KeyError>,
    ) -> Result<(), StorageError> {
        slice.add_pair(key.len(), size_of::<KeyError>() + error.encoded_len())?;
        self.push(key, &[]).error = Some(error);
        Ok(())
    }

    /// Adds pairs without copying them.
    pub fn extend(&mut self, pairs: impl Iterator<Item = KvPair>) {
        self.pairs.extend(pairs);
    }

    /// Takes the pairs so far. Later pairs continue in the same block.
    pub fn take(&mut self) -> Vec<KvPair> {
        self.bytes = 0;
        std::mem::take(&mut self.pairs)
    }

    /// Takes back the list of an earlier [`take`](Self::take). If all its pairs have been dropped,
    /// later pairs overwrite their block.
    pub fn recycle(&mut self, mut spent: Vec<KvPair>) {
        spent.clear();
        self.pairs = spent;
        let _ = self.block.try_reclaim(self.block_bytes);
    }

    fn copy(&mut self, bytes: &[u8]) -> Bytes {
        if bytes.is_empty() {
            return Bytes::new();
        }
        if self.block.capacity() < bytes.len() {
            self.block_bytes = match self.block_bytes {
                0 => FIRST_BLOCK_BYTES,
                LAST_DOUBLED_BYTES.. => LARGE_BLOCK_BYTES,
                present => 2 * present,
            };
            self.block = BytesMut::with_capacity(self.block_bytes.max(bytes.len()));
        }
        self.block.extend_from_slice(bytes);
        self.block.split().freeze()
    }

    pub fn into_vec(self) -> Vec<KvPair> {
        self.pairs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_are_what_was_pushed_whatever_their_sizes() {
        let sizes = [0, 1, 100, FIRST_BLOCK_BYTES, 3, 3 * LAST_DOUBLED_BYTES, 0, 5, 70_000];
        let value = |at: usize, size| vec![at as u8; size];
        let mut pairs = Pairs::default();
        for _ in 0..3 {
            for (at, size) in sizes.into_iter().enumerate() {
                pairs.push(&[at as u8], &value(at, size));
            }
        }
        assert_eq!(pairs.len(), 3 * sizes.len());
        for (number, pair) in pairs.into_vec().into_iter().enumerate() {
            let at = number % sizes.len();
            assert_eq!(
                (&pair.key[..], &pair.value[..]),
                (&[at as u8][..], &value(at, sizes[at])[..])
            );
        }
    }
}
