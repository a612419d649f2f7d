//! The end of range locks, by `KvResolveLock` and `KVPessimisticRollback`.
//!
//! A request that names a key ends the whole fragment over it. So a client that knows only locks on
//! keys resolves a range lock as it would any other. A rollback leaves no record, because a range lock
//! never decides its transaction.

use std::sync::Arc;

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::{KeyRange, Timestamp};
use esker_raftstore::RequestContext;

use super::locks::Held;
use crate::target::Target;
use crate::txn::key::Key;
use crate::txn::reader::Reader;
use crate::txn::record::{Lock, LockKind};
use crate::txn::scheduler::{CommandContext, Needs};
use crate::{Storage, StorageError};

/// The most fragments that one command ends. With the longest keys, they take half a log entry.
const MAX_FRAGMENTS_PER_STEP: usize = 64;

/// What becomes of a range lock.
#[derive(Clone, Copy)]
pub(in crate::txn) enum Ending {
    Commit(Timestamp),
    Release,
}

/// The fragments that a request is for.
pub(in crate::txn) enum Selection<'a> {
    /// Those over these keys.
    Keys(&'a [Key]),
    /// Their parts within these stored ranges.
    Ranges(Vec<KeyRange>),
}

impl Storage {
    /// Ends the selected range locks for which `ending` has a verdict. The request must have taken a
    /// view before, so that the engine has every lock that its client can have seen.
    pub(in crate::txn) async fn end_range_locks(
        &self,
        target: Target,
        selection: Selection<'_>,
        ending: impl Fn(&Lock) -> Option<Ending> + Send + Sync + 'static,
    ) -> Result<(), StorageError> {
        if !self.store().engine().has_family(Cf::RangeLock) {
            return Ok(());
        }
        let only = |key: &Key| {
            KeyRange::new(key.stored.clone(), Some(key.at(Timestamp::ZERO).into())).ok()
        };
        let is_whole = matches!(selection, Selection::Keys(_));
        let selected: Vec<KeyRange> = match selection {
            Selection::Keys(keys) => keys.iter().filter_map(only).collect(),
            Selection::Ranges(all) => {
                all.iter().flat_map(|it| self.own_txn_parts(Some(it))).collect()
            }
        };
        // Search without the region's latch first, because most requests concern no range lock.
        let context = RequestContext { replica_read: false, ..target.context };
        let (view, ending) = (self.view(Target { context, ..target }).await?, Arc::new(ending));
        let verdict = ending.clone();
        let search = move || {
            let inside = selected.iter().filter_map(|it| it.intersection(&view.descriptor().range));
            let (reader, mut found) = (Reader::of(&view), Vec::new());
            for range in inside {
                let fragments = ended(reader, &range, usize::MAX, &*verdict)?.into_iter();
                found.extend(fragments.filter_map(|(fragment, ..)| {
                    if is_whole { Some(fragment) } else { fragment.intersection(&range) }
                }));
            }
            found.dedup();
            Ok(found)
        };
        let mut remaining = self.read_long(target.region, search).await?;
        while !remaining.is_empty() {
            let ending = ending.clone();
            let step = move |cx: CommandContext<'_>| end_some(cx, remaining, &*ending);
            remaining = self.execute(target, Vec::<Key>::new(), Needs::for_ranges(), step).await?;
        }
        Ok(())
    }
}

/// The first `limit` locked fragments that overlap a range and have a verdict.
fn ended(
    reader: Reader<'_>,
    range: &KeyRange,
    limit: usize,
    ending: &impl Fn(&Lock) -> Option<Ending>,
) -> Result<Vec<(KeyRange, Held, Ending)>, StorageError> {
    let mut found = Vec::new();
    reader.visit_fragments(Cf::RangeLock, range, |fragment| {
        if let Some(held) = Held::decode(fragment.start, fragment.payload)?
            && let Some(ending) = ending(&held.lock)
        {
            found.push((fragment.range(), held, ending));
        }
        Ok(found.len() < limit)
    })?;
    Ok(found)
}

/// Ends as many locks in these ranges as fit into one command. Returns the ranges that remain.
fn end_some(
    cx: CommandContext<'_>,
    mut ranges: Vec<KeyRange>,
    ending: &impl Fn(&Lock) -> Option<Ending>,
) -> Result<Vec<KeyRange>, StorageError> {
    let (reader, changes) = (cx.reader, &mut cx.changes.ranges);
    let reads = Some(&*cx.shared.lock_table);
    let from = |range: &KeyRange, key: &Bytes| range.intersection(&KeyRange::from(key.clone()));
    for _ in 0..MAX_FRAGMENTS_PER_STEP {
        let Some(range) = ranges.pop() else { break };
        let Some((fragment, Held { lock, floor }, ending)) =
            ended(reader, &range, 1, ending)?.pop()
        else {
            continue;
        };
        let fragment = fragment.intersection(&range).expect("it was found in the range");
        // Those who are woken here wait for the region's latch, and so for this command.
        cx.shared.waits.released(lock.start_ts);
        if let Ending::Commit(commit_ts) = ending
            && lock.kind == LockKind::Delete
            && let commit_ts = commit_ts.max(lock.min_commit_ts)
            && let Some(left) =
                changes.delete(reader, &fragment, floor, (lock.start_ts, commit_ts), reads)?
        {
            if let Ok(done) = KeyRange::new(fragment.start().clone(), Some(left.start().clone())) {
                changes.unlock(reader, &done, lock.start_ts)?;
            }
            ranges.push(left.spanning(&range));
            break;
        }
        changes.unlock(reader, &fragment, lock.start_ts)?;
        ranges.extend(fragment.end().and_then(|end| from(&range, end)));
    }
    Ok(ranges)
}
