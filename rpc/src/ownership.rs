//! The ownership table: which keys belong to a keyspace, to etcd's API, or to a restore. All others are plain.
//!
//! Placement's table flows in, and the owners of keys and ranges flow out. Ranges are of stored keys,
//! as those of regions are. `docs/design/ownership.md` has the details.

use std::fmt;

use bytes::Bytes;
use esker_model::{KeyRange, Timestamp, memcomparable};

use crate::convert::{end_key, key_range};
use crate::feed::Keys;
use crate::proto::ownershippb::keyspace::State;
use crate::proto::ownershippb::{self as wire, Keyspace};

/// The id under which etcd's API keeps its rows, as transactional keys. No keyspace gets it.
pub const ETCD_KEYSPACE_ID: u32 = 0xff_fffd;

/// The id of the keyspace `DEFAULT`, which owns its keys from its first use on.
pub const DEFAULT_KEYSPACE_ID: u32 = 0;

/// An id has three bytes.
const ID_MASK: u32 = 0xff_ffff;

/// The first byte of a keyspace's keys. The id follows it.
fn mode(keys: Keys) -> u8 {
    match keys {
        Keys::Raw => b'r',
        Keys::Transactional => b'x',
    }
}

/// The first key of a keyspace, as its clients write it.
pub fn prefix(keys: Keys, id: u32) -> [u8; 4] {
    ((u32::from(mode(keys)) << 24) + id).to_be_bytes()
}

/// The stored keys of the keyspace with this id.
pub fn keyspace_range(keys: Keys, id: u32) -> KeyRange {
    let [start, end] = [id, id + 1].map(|id| memcomparable::encode(&prefix(keys, id)));
    KeyRange::new(start, Some(end)).expect("the next prefix is above this one")
}

/// The id in whose range a key lies, whether or not a keyspace has that id. The key is transactional or of API
/// version 2, as its client writes it.
#[inline]
pub fn id_of_key(keys: Keys, key: &[u8]) -> Option<u32> {
    id_by_first_keys(keys, key, |id| *key < prefix(keys, id)[..])
}

/// As [`id_of_key`], for a stored key. A raw key of API version 1 is stored as it is.
#[inline]
pub fn id_of_stored(keys: Keys, stored: &[u8]) -> Option<u32> {
    id_by_first_keys(keys, stored, |id| {
        // The memcomparable form of the prefix, without an allocation.
        let [mode, high, middle, low] = prefix(keys, id);
        *stored < [mode, high, middle, low, 0, 0, 0, 0, 0xfb][..]
    })
}

/// Finds the id in whose range a key lies. A short key may sort just below the first key of the id that
/// its bytes spell, and then belongs to the id before.
#[inline]
fn id_by_first_keys(keys: Keys, key: &[u8], is_below: impl Fn(u32) -> bool) -> Option<u32> {
    if key.first() != Some(&mode(keys)) {
        return None;
    }
    let byte = |at: usize| key.get(at).copied().unwrap_or(0);
    let id = u32::from_be_bytes([0, byte(1), byte(2), byte(3)]);
    id.checked_sub(u32::from(is_below(id)))
}

impl wire::Range {
    /// Transactional keys as clients write them, or raw keys as they are stored.
    pub fn new(keys: Keys, range: &KeyRange) -> wire::Range {
        let (start_key, end_key) = (range.start().clone(), end_key(range));
        wire::Range { is_raw: keys == Keys::Raw, start_key, end_key }
    }

    /// The inverse of [`new`](Self::new); `None` for bounds between which no key lies.
    pub fn read(&self) -> Option<(Keys, KeyRange)> {
        let keys = if self.is_raw { Keys::Raw } else { Keys::Transactional };
        Some((keys, key_range(self.start_key.clone(), self.end_key.clone()).ok()?.detached()))
    }
}

/// The owner of keys that are not plain.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Owner<'a> {
    Etcd,
    Keyspace(&'a Keyspace),
}

impl Owner<'_> {
    /// The id that its keys begin with.
    pub fn id(self) -> u32 {
        match self {
            Owner::Etcd => ETCD_KEYSPACE_ID,
            Owner::Keyspace(keyspace) => keyspace.id,
        }
    }

    /// Whether plain keys of this kind may lie among the owner's. Such keys are recognized by not being
    /// in memcomparable form.
    pub fn shares_range(self, keys: Keys) -> bool {
        keys == Keys::Raw && matches!(self, Owner::Keyspace(keyspace) if keyspace.shares_raw_range)
    }
}

impl fmt::Display for Owner<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Owner::Etcd => f.write_str("etcd's API"),
            Owner::Keyspace(keyspace) => write!(f, "the keyspace `{}`", keyspace.name),
        }
    }
}

/// One range of a restore.
#[derive(Clone, Debug)]
pub struct Fence {
    /// The id of the restore.
    pub restore: String,
    pub keys: Keys,
    pub range: KeyRange,
    pub began: Timestamp,
    /// `None` while the restore is unfinished.
    pub ended: Option<Timestamp>,
}

/// The owners of all keys, at one version of placement's table.
#[derive(Clone, Debug, Default)]
pub struct Ownership {
    table: wire::Table,
    fences: Vec<Fence>,
}

impl From<wire::Table> for Ownership {
    fn from(mut table: wire::Table) -> Ownership {
        table.keyspaces.retain(|keyspace| keyspace.id < ETCD_KEYSPACE_ID);
        table.keyspaces.sort_by_key(|keyspace| keyspace.id);
        let mut fences = Vec::new();
        for fence in &table.fences {
            let ranges = fence.ranges.iter().filter_map(wire::Range::read);
            fences.extend(ranges.map(|(keys, range)| Fence {
                restore: fence.restore.clone(),
                keys,
                range: keys.stored_range(&range),
                began: Timestamp(fence.began_ts),
                ended: (fence.ended_ts != 0).then_some(Timestamp(fence.ended_ts)),
            }));
        }
        Ownership { table, fences }
    }
}

impl Ownership {
    /// The table as placement sent it.
    pub fn table(&self) -> &wire::Table {
        &self.table
    }

    /// The ranges of unfinished restores, and of those that ended after the safe point.
    pub fn fences(&self) -> &[Fence] {
        &self.fences
    }

    /// The keyspace with this id, also one that is still being claimed.
    pub fn keyspace(&self, id: u32) -> Option<&Keyspace> {
        let keyspaces = &self.table.keyspaces;
        keyspaces.binary_search_by_key(&id, |keyspace| keyspace.id).ok().map(|at| &keyspaces[at])
    }

    /// The owner of the range of an id; `None` if its keys are plain.
    pub fn owner_of_id(&self, keys: Keys, id: u32) -> Option<Owner<'_>> {
        if (keys, id) == (Keys::Transactional, ETCD_KEYSPACE_ID) {
            return Some(Owner::Etcd);
        }
        self.keyspace(id).filter(|it| it.state() != State::Claiming).map(Owner::Keyspace)
    }

    /// The owner of a transactional key as its client writes it, or of a stored raw key; `None` if it is plain.
    pub fn owner_of(&self, keys: Keys, key: &[u8]) -> Option<Owner<'_>> {
        let id = if keys == Keys::Raw { id_of_stored(keys, key) } else { id_of_key(keys, key) };
        let owner = self.owner_of_id(keys, id?)?;
        (!owner.shares_range(keys) || memcomparable::is_encoded(key)).then_some(owner)
    }

    /// The owners whose ranges overlap a range, in the order of their keys.
    pub fn owners_in(&self, keys: Keys, range: &KeyRange) -> impl Iterator<Item = Owner<'_>> {
        // The id in whose range a bound lies, or a value below or above all ids if it lies outside
        // them.
        let position = |bound: &Bytes| match id_of_stored(keys, bound) {
            Some(id) => i64::from(id),
            None if bound.first().is_some_and(|first| *first > mode(keys)) => i64::MAX,
            None => -1,
        };
        let first = position(range.start());
        let last = range.end().map_or(i64::from(ID_MASK), |end| match id_of_stored(keys, end) {
            Some(id) if end[..] == [&prefix(keys, id)[..], &[0, 0, 0, 0, 0xfb]].concat() => {
                i64::from(id) - 1
            }
            _ => position(end),
        });
        let keyspaces = &self.table.keyspaces;
        let skipped = keyspaces.partition_point(|keyspace| i64::from(keyspace.id) < first);
        let has_etcd =
            keys == Keys::Transactional && (first..=last).contains(&i64::from(ETCD_KEYSPACE_ID));
        keyspaces[skipped..]
            .iter()
            .take_while(move |keyspace| i64::from(keyspace.id) <= last)
            .filter(|keyspace| keyspace.state() != State::Claiming)
            .map(Owner::Keyspace)
            .chain(has_etcd.then_some(Owner::Etcd))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Keys at and around the bounds of the first keyspaces and of etcd's rows.
    fn key() -> impl Strategy<Value = Vec<u8>> {
        let first = prop::sample::select(b"qrsxy".to_vec());
        let rest = prop::sample::select(vec![0, 0, 0, 1, 2, 0xfb, 0xfd, 0xff, 0xff]);
        (first, prop::collection::vec(rest, 0..10))
            .prop_map(|(first, rest)| [vec![first], rest].concat())
    }

    proptest! {
        #[test]
        fn a_key_has_the_id_whose_range_holds_it(key in key()) {
            for keys in [Keys::Raw, Keys::Transactional] {
                let encoded = memcomparable::encode(&key);
                prop_assert_eq!(id_of_key(keys, &key), id_of_stored(keys, &encoded));
                match id_of_stored(keys, &key) {
                    Some(id) => prop_assert!(keyspace_range(keys, id).contains(&key)),
                    None => prop_assert!(!keyspace_range(keys, 0).contains(&key)),
                }
            }
        }

        #[test]
        fn the_owners_in_a_range_are_those_whose_ranges_overlap_it(
            start in key(), end in prop::option::of(key()), are_encoded: bool,
        ) {
            let ids = [0, 1, 2, 256, 0xff_ff00];
            let keyspaces = ids.map(|id| Keyspace { id, ..Keyspace::default() }).to_vec();
            let ownership = Ownership::from(wire::Table { keyspaces, ..Default::default() });
            let bound = |key: Vec<u8>| if are_encoded { memcomparable::encode(&key) } else { key.into() };
            let Ok(range) = KeyRange::new(bound(start), end.map(bound)) else { return Ok(()) };
            for keys in [Keys::Raw, Keys::Transactional] {
                let etcd = (keys == Keys::Transactional).then_some(ETCD_KEYSPACE_ID);
                let all = ids.into_iter().chain(etcd);
                let expected = all.filter(|id| keyspace_range(keys, *id).overlaps(&range));
                let found = ownership.owners_in(keys, &range).map(Owner::id);
                prop_assert_eq!(found.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
            }
        }
    }
}
