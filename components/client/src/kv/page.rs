//! The client's side of [pages that are bounded in bytes](esker_rpc::page).

use bytes::Bytes;
use esker_rpc::page::page_bytes;
use esker_rpc::proto::kvrpcpb::KvPair;

/// The keys and values after which a store ends the response to a scan or a batch get. It suits the
/// smallest memory quota, and other responses on the connection do not wait long behind it.
pub(crate) const MAX_PAGE_BYTES: u32 = 1 << 20;

/// Whether the store may have ended a page because of its size.
fn is_full(pairs: &[KvPair]) -> bool {
    page_bytes(pairs) >= MAX_PAGE_BYTES as usize
}

/// Whether a region has no pairs behind this page of a scan, which was asked for `limit` pairs.
pub(crate) fn is_last_page(pairs: &[KvPair], limit: u32) -> bool {
    pairs.len() < limit as usize && !is_full(pairs)
}

/// Those of a batch get's sorted keys that the store did not reach, because its page was full.
pub(crate) fn unread_keys<'a>(keys: &'a [Bytes], pairs: &[KvPair]) -> &'a [Bytes] {
    if !is_full(pairs) {
        return &[];
    }
    let last = pairs.iter().map(|pair| &pair.key).max();
    &keys[keys.partition_point(|key| Some(key) <= last)..]
}
