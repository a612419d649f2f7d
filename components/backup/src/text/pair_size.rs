//! The largest value that an import can write. A pair must fit into one command in its stored form,
//! and an import has to know that before it writes anything. A system test compares these sizes
//! with what a store takes.

use esker_model::limits::MAX_COMMAND_BYTES;

use super::read::Rules;
use super::scope::KEYSPACE_PREFIX_BYTES;

/// The bytes that a mutation counts for besides its key and value.
const MUTATION_BYTES: usize = 32;
/// The size of a timestamp or an expiry.
const TIME_BYTES: usize = 8;
/// The flags in front of a raw value.
const RAW_FLAGS_BYTES: usize = 1;
/// The commit record of a long value.
const COMMIT_RECORD_BYTES: usize = 11;

/// The largest value for a key of this length, which must be within the limit of keys.
pub(super) fn max_value_bytes(key_bytes: usize, has_expiry: bool, rules: Rules<'_>) -> usize {
    let prefixed = key_bytes + if rules.has_keyspace { KEYSPACE_PREFIX_BYTES } else { 0 };
    let memcomparable = (prefixed / 8 + 1) * 9;
    let overhead = if rules.is_txn {
        // The value and its commit record each have a versioned key.
        2 * (MUTATION_BYTES + memcomparable + TIME_BYTES) + COMMIT_RECORD_BYTES
    } else {
        let key = if rules.has_keyspace { memcomparable } else { prefixed };
        MUTATION_BYTES + key + RAW_FLAGS_BYTES
    };
    MAX_COMMAND_BYTES - overhead - if has_expiry { TIME_BYTES } else { 0 }
}
