//! Pages that are bounded in bytes: the rule that a store and Esker's client share.
//!
//! A scan or a batch get may name `max_bytes`. The store ends the page once its keys and values have
//! reached that size, and not before. So the client learns from a page's size whether more may follow,
//! even from a store that ignores the field.

use crate::proto::kvrpcpb::KvPair;

/// The bytes of the keys and values of these pairs.
pub fn page_bytes(pairs: &[KvPair]) -> usize {
    pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum()
}

/// The size at which a page ends, for the `max_bytes` of a request. Zero means no bound.
pub fn page_limit(max_bytes: u32) -> usize {
    if max_bytes == 0 { usize::MAX } else { max_bytes as usize }
}
