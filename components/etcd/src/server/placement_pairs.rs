//! Which calls placement serves from its own pairs.
//!
//! TiKV's Go clients keep their safe point in placement, through etcd's protocol. That must work
//! without a store, and must not make a cluster use the keyspace, so those keys stay in placement.
//! Until the keyspace can be used, placement also serves plain reads and puts of other keys. The
//! first sequencer imports them.

use esker_placement::etcd::{MAX_KEY_BYTES, MAX_VALUE_BYTES};

use super::calls::Call;
use crate::error::{Error, Result};
use crate::eval::validate::visit_keys;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{PutRequest, RangeRequest};

const RESERVED: &str = "/tidb/store/gcworker/";

/// Clients in a keyspace prefix their keys with this and the keyspace's id.
const KEYSPACES: &[u8] = b"/keyspaces/tidb/";

pub fn is_reserved(key: &[u8]) -> bool {
    reserved_prefix(key).is_some()
}

fn reserved_prefix(key: &[u8]) -> Option<&[u8]> {
    let name = key
        .strip_prefix(KEYSPACES)
        .map_or(key, |id| &id[id.iter().take_while(|byte| byte.is_ascii_digit()).count()..]);
    name.strip_prefix(RESERVED.as_bytes()).map(|suffix| &key[..key.len() - suffix.len()])
}

/// Whether a call is plain and names only reserved keys. Placement's copies of other keys may be stale.
pub fn is_for_reserved_keys(call: &Call) -> bool {
    let Some(prefix) = plain_key(call).and_then(reserved_prefix) else { return false };
    let Call::Kv(Request::RequestRange(range)) = call else { return true };
    // `0` follows the `/` that ends the prefix, and a zero byte means no end.
    let prefix_end = [&prefix[..prefix.len() - 1], b"0"].concat();
    range.range_end[..] != [0] && range.range_end[..] <= prefix_end[..]
}

/// The key of a call that needs only features that placement's pairs support.
pub fn plain_key(call: &Call) -> Option<&[u8]> {
    match call {
        Call::Kv(Request::RequestRange(range)) => {
            let is_plain = matches!(
                range,
                RangeRequest {
                    sort_order: 0 | 1,
                    sort_target: 0,
                    min_mod_revision: 0,
                    max_mod_revision: 0,
                    min_create_revision: 0,
                    max_create_revision: 0,
                    ..
                }
            );
            is_plain.then_some(&range.key[..])
        }
        Call::Kv(Request::RequestPut(put)) => {
            let is_plain = matches!(
                put,
                PutRequest {
                    lease: 0,
                    prev_kv: false,
                    ignore_value: false,
                    ignore_lease: false,
                    ..
                }
            );
            let fits = put.key.len() <= MAX_KEY_BYTES && put.value.len() <= MAX_VALUE_BYTES;
            (is_plain && fits).then_some(&put.key[..])
        }
        _ => None,
    }
}

/// Refuses a request that would give a reserved key a second value in the keyspace.
pub fn check_not_named(request: &Request) -> Result<()> {
    let mut is_named = false;
    visit_keys(request, &mut |key, _| is_named |= is_reserved(key));
    if is_named {
        return Err(Error::Unsupported(format!(
            "placement keeps the keys under {RESERVED}: use a plain Range or Put within that prefix, with a value of up to \
             {MAX_VALUE_BYTES} bytes"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placement_serves_no_range_that_leaves_the_reserved_prefix() {
        let is_served = |end: &'static str| {
            let range =
                RangeRequest { key: RESERVED.into(), range_end: end.into(), ..Default::default() };
            is_for_reserved_keys(&Call::Kv(Request::RequestRange(range)))
        };
        assert!(is_served("") && is_served("/tidb/store/gcworker0"));
        assert!(!is_served("\0") && !is_served("/z"));
    }
}
