//! The client's side of [pages that are bounded in bytes](esker_rpc::page).

use bytes::Bytes;
use esker_rpc::page::page_bytes;
use esker_rpc::proto::kvrpcpb::KvPair;

/// The size of keys and values at which a store ends a page of a scan or a batch get. It fits the
/// smallest memory quota, and delays other responses on the connection only briefly.
pub(crate) const MAX_PAGE_BYTES: u32 = 1 << 20;

/// Whether the store may have ended a page because of its size.
fn is_full(pairs: &[KvPair]) -> bool {
    page_bytes(pairs) >= MAX_PAGE_BYTES as usize
}

/// Whether this page, requested with `limit`, is the last one of its region.
pub(crate) fn is_last_page(pairs: &[KvPair], limit: u32) -> bool {
    pairs.len() < limit as usize && !is_full(pairs)
}

/// The sorted keys of a batch get that the store did not reach, because its page was full.
pub(crate) fn unread_keys<'a>(keys: &'a [Bytes], pairs: &[KvPair]) -> &'a [Bytes] {
    if !is_full(pairs) {
        return &[];
    }
    let last = pairs.iter().map(|pair| &pair.key).max();
    &keys[keys.partition_point(|key| Some(key) <= last)..]
}
