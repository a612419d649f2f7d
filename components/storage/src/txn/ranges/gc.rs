//! Garbage collection of fragments: released locks, and tombstones at or before the safe point.

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::{KeyRange, Timestamp};
use esker_raftstore::fragment::Fragment;
use esker_raftstore::{Mutation, RegionSnapshot};

use super::first_key;
use super::tombstones::Stack;
use crate::sweep;
use crate::target::Target;
use crate::txn::key::Key;
use crate::txn::reader::Reader;
use crate::txn::scheduler::{CommandContext, Needs};
use crate::{Storage, StorageError};

/// The approximate maximum size of one command.
const MAX_COMMAND_BYTES: usize = 256 << 10;

/// The size of a mutation, apart from its key and value.
const MUTATION_BYTES: usize = 32;

/// The next removals among a region's fragments.
struct Garbage {
    mutations: Vec<Mutation>,
    /// The oldest tombstone above the safe point. It is exact unless the search is partial.
    next: Timestamp,
    is_partial: bool,
}

impl Storage {
    /// Collects a region's fragments, after the versions that they hide are gone. Returns the first safe
    /// point at which more can be removed.
    pub(in crate::txn) async fn collect_fragments(
        &self,
        target: Target,
        safe_point: Timestamp,
    ) -> Result<Timestamp, StorageError> {
        if !Cf::FRAGMENTS.into_iter().any(|cf| self.store().engine().has_family(cf)) {
            return Ok(Timestamp::MAX);
        }
        // Search without the region's latch first, because most regions have nothing to remove.
        let search = move |view: &RegionSnapshot| {
            find(Reader::of(view), &view.descriptor().range, safe_point)
        };
        let Garbage { mutations, mut next, .. } =
            self.sweep_step(target, sweep::BUSY_PAUSE_FACTOR, search).await?;
        let mut has_more = !mutations.is_empty();
        while has_more {
            let remove = move |cx: CommandContext<'_>| {
                let Garbage { mutations, next, is_partial } =
                    find(cx.reader, &cx.region.range, safe_point)?;
                if let Some(Mutation::Put { key, .. } | Mutation::Delete { key, .. }) =
                    mutations.first()
                {
                    cx.changes.mutations.push(Mutation::Collected { key: key.clone(), safe_point });
                }
                cx.changes.mutations.extend(mutations);
                Ok((is_partial, next))
            };
            let removal = self.execute(target, Vec::<Key>::new(), Needs::for_ranges(), remove);
            (has_more, next) = sweep::with_write_timeout(target, removal).await?;
        }
        Ok(next)
    }
}

fn find(
    reader: Reader<'_>,
    region: &KeyRange,
    safe_point: Timestamp,
) -> Result<Garbage, StorageError> {
    let (mut garbage, mut bytes) =
        (Garbage { mutations: Vec::new(), next: Timestamp::MAX, is_partial: false }, 0);
    for cf in Cf::FRAGMENTS {
        reader.visit_fragments(cf, region, |fragment| {
            let key = Bytes::copy_from_slice(fragment.start);
            // A split between two keys may leave a piece that no request can name.
            let mut is_gone = fragment.payload.is_empty() || first_key(&fragment.range()).is_none();
            if cf == Cf::RangeTombstone && !is_gone {
                let stack = Stack::of(fragment)?;
                let kept = stack.above(safe_point);
                garbage.next = garbage
                    .next
                    .min(stack.first_above(safe_point).map_or(Timestamp::MAX, |it| it.ts));
                is_gone = kept.depth() == 0;
                if !is_gone && kept.depth() < stack.depth() {
                    let value = Fragment { is_new: false, payload: &kept.encode(None), ..fragment }
                        .encode();
                    bytes += key.len() + value.len();
                    garbage.mutations.push(Mutation::Put {
                        cf,
                        key: key.clone(),
                        value: value.into(),
                    });
                }
            }
            if is_gone {
                bytes += key.len() + MUTATION_BYTES;
                garbage.mutations.push(Mutation::Delete { cf, key });
            }
            garbage.is_partial = bytes > MAX_COMMAND_BYTES;
            Ok(!garbage.is_partial)
        })?;
    }
    Ok(garbage)
}
