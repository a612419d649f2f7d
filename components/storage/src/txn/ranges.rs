//! Range locks and range tombstones. `docs/design/ranges.md` has the design.
//!
//! A transaction that deletes a range locks it at prewrite. Its commit replaces the lock by a
//! tombstone, which hides the versions below its timestamp. Neither step reads the rows. Both kinds of
//! record are [fragments](esker_raftstore::fragment) of one region.
//!
//! | module | what it owns |
//! |---|---|
//! | `locks`, `tombstones` | the two records, and how a reader finds them |
//! | `changes` | a command's changes to fragments |
//! | `floor` | a bound on the versions in a range, above which its deletion commits |
//! | `gc` | the removal of released locks and of old tombstones |
//! | `prewrite`, `pessimistic`, `resolve` | taking range locks, and ending them |

mod changes;
mod floor;
mod gc;
mod locks;
mod pessimistic;
mod prewrite;
mod resolve;
mod tombstones;

use bytes::Bytes;
use esker_model::limits::{KEYS_TOP, MAX_KEY_BYTES};
use esker_model::{KeyRange, memcomparable};

pub(super) use self::changes::RangeChanges;
pub(super) use self::floor::Floor;
pub(super) use self::pessimistic::lock_ranges;
pub(super) use self::prewrite::RangeWrites;
pub(super) use self::resolve::{Ending, Selection};
pub(super) use self::tombstones::{Stack, Tombstones};
use super::key::Key;

/// The lowest key in a stored range that a request can name, or `None` if there is none.
pub(super) fn first_key(range: &KeyRange) -> Option<Key> {
    let mut plain = memcomparable::first_key_from(range.start()).to_vec();
    if plain.is_empty() {
        plain.push(0);
    } else if plain.len() > MAX_KEY_BYTES {
        plain.truncate(plain[..MAX_KEY_BYTES].iter().rposition(|byte| *byte != 0xff)? + 1);
        *plain.last_mut()? += 1;
    }
    let stored = memcomparable::encode(&plain);
    range.contains(&stored).then(|| Key { plain: plain.into(), stored })
}

/// The end of a stored range in the client's form. It is empty if the range has none.
pub(super) fn plain_end(range: &KeyRange) -> Bytes {
    let end = range.end().filter(|end| end[..] < KEYS_TOP[..]);
    end.map(|end| memcomparable::first_key_from(end)).unwrap_or_default()
}
