//! The untagged raw writes that a store has applied recently, as a leader or as a follower.
//!
//! TiKV's clients send no tags, so the log cannot tell their retried writes from new ones. Some of
//! them mark a retry, and the request layer looks such a write up here. Only a hash of each write
//! is kept, and only in memory. Apply never depends on it, so replicas may differ in what they
//! remember.

use std::collections::HashSet;

use esker_engine::Cf;
use parking_lot::Mutex;

use crate::command::{CompareAndSwap, Mutation, MutationRef, Swap};
use crate::raw_value::StoredValue;
use crate::state::bounds;

/// The maximum number of writes in each of the two generations. That many fill a hash table of 2.25
/// MiB.
const MAX_GENERATION_WRITES: usize = 7 << 15;

/// Two generations of hashes. The older is dropped when the newer is full, or by [`age`](Self::age).
#[derive(Debug, Default)]
pub struct UntaggedWrites(Mutex<[HashSet<u64>; 2]>);

/// A hash of a write's column family, key, operation and operand. The expiry is left out, because
/// each attempt computes a different one.
fn hash(mutation: MutationRef<'_>) -> Option<u64> {
    let (cf, key, kind, operand): (Cf, &[u8], u32, &[u8]) = match mutation {
        MutationRef::Put { cf, .. } if !Cf::RAW.contains(&cf) => return None,
        MutationRef::Put { cf, key, value } => (cf, key, 0, StoredValue::read(value).ok()?.value),
        MutationRef::Delete { cf, key } => (cf, key, 1, &[][..]),
        MutationRef::DeleteRange { cf, range } => {
            let (start, end) = bounds(range);
            (cf, start, 2, end.unwrap_or_default())
        }
        MutationRef::CompareAndSwap(CompareAndSwap { cf, key, expected, then, .. }) => match then {
            Swap::Put { value, .. } => (*cf, &key[..], 3, &value[..]),
            // A swap that expects no value and deletes the key removes an expired value, so it is
            // not recorded.
            Swap::Delete => (*cf, &key[..], 4, expected.as_deref()?),
        },
        MutationRef::Collected { .. } => return None,
    };
    let family = Cf::RAW.iter().position(|raw| *raw == cf)? as u32;
    let sum = |seed: u32, bytes: &[u8]| {
        let mut hasher = crc32fast::Hasher::new_with_initial(seed);
        hasher.update(bytes);
        u64::from(hasher.finalize())
    };
    Some((sum(family, key) << 32) | sum(kind, operand))
}

impl UntaggedWrites {
    /// Records a mutation that has taken effect, if it changes raw keys.
    pub(super) fn record(&self, mutation: MutationRef<'_>) {
        let Some(hash) = hash(mutation) else { return };
        let [newer, older] = &mut *self.0.lock();
        if newer.len() >= MAX_GENERATION_WRITES {
            std::mem::swap(newer, older);
            newer.clear();
        }
        newer.insert(hash);
    }

    /// Whether an equal mutation has taken effect recently.
    pub fn contains(&self, mutation: &Mutation) -> bool {
        hash(mutation.into())
            .is_some_and(|hash| self.0.lock().iter().any(|generation| generation.contains(&hash)))
    }

    /// Forgets the writes from before the previous call.
    pub fn age(&self) {
        let [newer, older] = &mut *self.0.lock();
        *older = std::mem::take(newer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raw_value::RawValue;

    fn put(number: usize, expires_at: Option<u64>) -> Mutation {
        let value = RawValue::new(number.to_string().into(), expires_at).encode();
        Mutation::Put { cf: Cf::Default, key: "k".into(), value }
    }

    #[test]
    fn a_write_is_known_without_its_expiry_until_two_generations_have_passed() {
        let writes = UntaggedWrites::default();
        writes.record((&put(0, Some(7))).into());
        writes.age();
        assert!(writes.contains(&put(0, Some(9))) && !writes.contains(&put(1, Some(7))));
        assert!(!writes.contains(&Mutation::Delete { cf: Cf::Default, key: "k".into() }));
        (1..=MAX_GENERATION_WRITES + 1).for_each(|it| writes.record((&put(it, None)).into()));
        assert!(!writes.contains(&put(0, None)) && writes.contains(&put(1, None)));
        writes.age();
        assert!(!writes.contains(&put(1, None)));
    }
}
