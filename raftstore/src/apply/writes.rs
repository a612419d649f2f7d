//! Applies client writes: turns an entry's mutations into a write batch, and one response for each
//! caller.

use esker_common::text::display_key;
use esker_engine::Cf;
use esker_model::Epoch;
use esker_mutants::bug;

use super::dedup::{self, Verdict};
use super::{Applier, PendingResponse, Progress};
use crate::command::{CompareAndSwap, MutationRef, Swap, TaggedCommand};
use crate::error::{RequestError, StoreError};
use crate::message::{ApplyResult, SwapResult, Waiter, Waiters, WriteResult};
use crate::raw_value::RawValue;
use crate::state::{Applied, bounds, put_safe_point};

/// The writes of one entry, which are read once and in order.
pub(super) struct WriteReader<M, T> {
    /// The region epoch at which they were proposed.
    pub epoch: Epoch,
    /// See [`Write::now_s`](crate::command::Write::now_s).
    pub now_s: u64,
    pub mutations: M,
    pub tagged: T,
}

impl Applier {
    /// Applies the writes of one entry. A tagged command must not take effect twice: see [`super::dedup`].
    pub(super) fn apply_write<'a>(
        &mut self,
        progress: &mut Progress,
        at: Applied,
        write: WriteReader<
            impl Iterator<Item = MutationRef<'a>>,
            impl Iterator<Item = TaggedCommand>,
        >,
        waiters: Option<Waiters>,
        outcome: &mut ApplyResult,
    ) -> Result<(), StoreError> {
        let WriteReader { epoch, now_s, mut mutations, tagged } = write;
        if !epoch.is_same_range(progress.region.epoch) {
            // The region's range changed between proposal and commit. Every replica skips the entry
            // alike.
            let error = RequestError::epoch_not_match(&progress.region);
            self.respond_writes(waiters, &mut |_| Err(error.clone()));
            return Ok(());
        }
        let (id, index, mut tagged) = (progress.region.id, at.index, tagged.peekable());
        if tagged.peek().is_none() {
            let swap = self.apply_mutations(progress, mutations, false, outcome)?;
            self.respond_writes(waiters, &mut |_| Ok(WriteResult { swap: swap.clone(), index }));
            return Ok(());
        }
        let mut known = self.take_dedup(progress)?;
        // The errors of tagged commands, sorted by each command's number in the entry.
        let mut errors = Vec::new();
        let (mut swap, mut next) = (None, 0);
        for (number, tagged) in tagged.enumerate() {
            let (first, count) = (tagged.first as usize, tagged.count as usize);
            if next < first {
                let untagged = mutations.by_ref().take(first - next);
                self.apply_mutations(progress, untagged, false, outcome)?;
            }
            next = first + count;
            let own = mutations.by_ref().take(count);
            match known.judge(index, &tagged) {
                Verdict::New => {
                    swap = self.apply_mutations(progress, own, true, outcome)?;
                    known.add(&tagged, &mut self.dedup_added);
                }
                Verdict::Duplicate => {
                    metrics::counter!("esker_apply_duplicate_writes_total").increment(1);
                    // The original swap succeeded or failed earlier, but its result is not
                    // recorded.
                    if let Some(MutationRef::CompareAndSwap(_)) = own.last() {
                        errors.push((number, RequestError::Undetermined(id)));
                    }
                }
                Verdict::Forgotten => {
                    own.for_each(drop);
                    errors.push((number, dedup::refusal(id, index)));
                }
            }
        }
        self.apply_mutations(progress, mutations, false, outcome)?;
        let (added, limit) = (&mut self.dedup_added, self.dedup_capacity);
        known.finish(&mut self.batch, id, (index, now_s), added, limit);
        outcome.min_horizon = known.min_horizon();
        self.put_dedup(progress, known);
        self.respond_writes(waiters, &mut |waiter| match errors
            .binary_search_by_key(&waiter.tagged, |(number, _)| Some(*number))
        {
            Ok(found) => Err(errors[found].1.clone()),
            Err(_) => Ok(WriteResult { swap: swap.clone(), index }),
        });
        Ok(())
    }

    fn respond_writes(
        &mut self,
        waiters: Option<Waiters>,
        result: &mut dyn FnMut(&Waiter) -> Result<WriteResult, RequestError>,
    ) {
        let Some(Waiters::Write(waiters)) = waiters else { return };
        self.responses.extend(waiters.into_iter().map(|waiter| {
            let result = result(&waiter);
            PendingResponse::Write(waiter.reply, result)
        }));
    }

    /// Applies the mutations of one command. Returns the result of a compare-and-swap, which is
    /// always alone in its command.
    fn apply_mutations<'a>(
        &mut self,
        progress: &mut Progress,
        mutations: impl Iterator<Item = MutationRef<'a>>,
        is_tagged: bool,
        outcome: &mut ApplyResult,
    ) -> Result<Option<SwapResult>, StoreError> {
        for mutation in mutations {
            match mutation {
                MutationRef::Put { cf, key, value } => {
                    outcome.written_bytes += (key.len() + value.len()) as u64;
                    if cf == Cf::Write {
                        self.delegates.applies_version(key);
                    }
                    self.batch.put(cf, key, value);
                }
                MutationRef::Delete { cf, key } => {
                    outcome.written_bytes += key.len() as u64;
                    self.batch.delete(cf, key);
                }
                MutationRef::DeleteRange { cf, range } => {
                    let (start, end) = bounds(range);
                    bug!(DeleteRangePastEnd, end = None);
                    self.batch.delete_range(cf, start, end);
                }
                MutationRef::Collected { safe_point } => {
                    self.delegates.collects(safe_point);
                    put_safe_point(&mut self.batch, self.number, self.delegates.collected());
                    continue;
                }
                MutationRef::CompareAndSwap(swap) => {
                    let result = self.compare_and_swap(progress, swap, outcome)?;
                    if result.swapped && !is_tagged {
                        self.delegates.untagged_writes().record(mutation);
                    }
                    return Ok(Some(result));
                }
            }
            if !is_tagged {
                self.delegates.untagged_writes().record(mutation);
            }
            outcome.written_keys += 1;
        }
        Ok(None)
    }

    /// Decides a compare-and-swap. Every replica decides alike, because it uses the data as of the
    /// previous entry, and the clock reading in the command.
    ///
    /// A compare-and-swap is alone in its entry. Otherwise the batch that must be written before it
    /// could hold half of an entry, and a replica that lost the other half in a crash would replay
    /// the first half on different data.
    fn compare_and_swap(
        &mut self,
        progress: &mut Progress,
        swap: &CompareAndSwap,
        outcome: &mut ApplyResult,
    ) -> Result<SwapResult, StoreError> {
        self.write_batch_with(progress)?;
        let CompareAndSwap { cf, key, expected, then, now_s } = swap;
        let previous = match self.kv.get(*cf, key)? {
            Some(stored) => {
                Some(RawValue::decode(stored.into()).map_err(|e| StoreError::Corrupt {
                    what: format!("the value of key {}", display_key(key)),
                    why: e.to_string(),
                })?)
            }
            None => None,
        };
        let has_expired = previous.as_ref().is_some_and(|value| !value.is_live(*now_s));
        let previous = previous.filter(|_| !has_expired);
        let swapped = previous.as_ref().map(|found| &found.value) == expected.as_ref();
        match then {
            Swap::Delete if swapped => {
                if has_expired {
                    self.tap.expect_expiry();
                }
                self.batch.delete(*cf, key);
            }
            Swap::Put { value, expires_at } if swapped => {
                self.batch.put(*cf, key, &RawValue::new(value.clone(), *expires_at).encode());
                outcome.written_bytes += (key.len() + value.len()) as u64;
                outcome.written_keys += 1;
            }
            Swap::Delete | Swap::Put { .. } => {}
        }
        Ok(SwapResult { swapped, previous })
    }
}
