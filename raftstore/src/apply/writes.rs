//! The application of client writes: an entry's mutations in, a write batch and one response for
//! each caller out.

use esker_model::Epoch;
use esker_mutants::bug;
use esker_rpc::display_key;

use super::dedup::Verdict;
use super::{Applier, PendingResponse, Progress};
use crate::command::{CompareAndSwap, Mutation, Swap, TaggedCommand, Write};
use crate::error::{RequestError, StoreError};
use crate::message::{ApplyResult, SwapResult, Waiter, Waiters, WriteResult};
use crate::raw_value::RawValue;
use crate::state::{Applied, bounds};

impl Applier {
    /// Applies the writes of one entry, which were made for the region at `epoch`.
    pub(crate) fn apply_write(
        &mut self,
        progress: &mut Progress,
        at: Applied,
        epoch: Epoch,
        write: &Write,
        waiters: Option<Waiters>,
        outcome: &mut ApplyResult,
    ) -> Result<(), StoreError> {
        if !epoch.is_same_range(progress.region.epoch) {
            // The region was split between proposal and commit: on every replica alike.
            let error = RequestError::epoch_not_match(&progress.region);
            self.respond_writes(waiters, &mut |_| Err(error.clone()));
            return Ok(());
        }
        if !write.tagged.is_empty() {
            return self.apply_tagged(progress, at, write, waiters, outcome);
        }
        let swap = self.apply_mutations(progress, &write.mutations, outcome)?;
        let index = at.index;
        self.respond_writes(waiters, &mut |_| Ok(WriteResult { swap: swap.clone(), index }));
        Ok(())
    }

    /// As the rest of [`Self::apply_write`], for an entry with commands that must not take
    /// effect twice: see [`super::dedup`].
    fn apply_tagged(
        &mut self,
        progress: &mut Progress,
        at: Applied,
        command: &Write,
        waiters: Option<Waiters>,
        outcome: &mut ApplyResult,
    ) -> Result<(), StoreError> {
        let id = progress.region.id;
        let mut known = self.take_dedup(progress)?;
        let mut swap = None;
        let mut verdicts = Vec::with_capacity(command.tagged.len());
        let mut next = 0;
        for tagged in &command.tagged {
            let first = tagged.first as usize;
            self.apply_mutations(progress, &command.mutations[next..first], outcome)?;
            next = first + tagged.count as usize;
            let verdict = known.judge(at.index, tagged);
            if verdict == Verdict::New {
                let mutations = &command.mutations[first..next];
                swap = self.apply_mutations(progress, mutations, outcome)?;
                known.add(at.index, command.now_s, tagged);
            }
            count_verdict(verdict);
            verdicts.push(verdict);
        }
        self.apply_mutations(progress, &command.mutations[next..], outcome)?;
        known.finish(&mut self.batch, id, at.index, self.dedup_capacity);
        self.put_dedup(progress, known);
        let is_swap = |tagged: &TaggedCommand| command.mutations[tagged.first as usize].is_swap();
        let index = at.index;
        self.respond_writes(waiters, &mut |waiter| {
            let verdict = waiter.tagged.map(|number| (verdicts[number], &command.tagged[number]));
            match verdict {
                Some((Verdict::Forgotten, _)) => {
                    Err(RequestError::Forgotten { region: id, applied: index })
                }
                // It has happened, but what it found is not recorded.
                Some((Verdict::Duplicate, tagged)) if is_swap(tagged) => {
                    Err(RequestError::Undetermined(id))
                }
                _ => Ok(WriteResult { swap: swap.clone(), index }),
            }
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

    /// Applies what one command changes. Returns what became of it where it is a compare-and-swap,
    /// which is alone in its command.
    fn apply_mutations(
        &mut self,
        progress: &mut Progress,
        mutations: &[Mutation],
        outcome: &mut ApplyResult,
    ) -> Result<Option<SwapResult>, StoreError> {
        for mutation in mutations {
            match mutation {
                Mutation::Put { cf, key, value } => {
                    outcome.written_bytes += (key.len() + value.len()) as u64;
                    self.batch.put(*cf, key, value);
                }
                Mutation::Delete { cf, key } => {
                    outcome.written_bytes += key.len() as u64;
                    self.batch.delete(*cf, key);
                }
                Mutation::DeleteRange { cf, range } => {
                    let (start, end) = bounds(range);
                    bug!(DeleteRangePastEnd, end = None);
                    self.batch.delete_range(*cf, start, end);
                }
                Mutation::Collected { safe_point, .. } => {
                    self.delegates.collects(*safe_point);
                    continue;
                }
                Mutation::CompareAndSwap(swap) => {
                    return self.compare_and_swap(progress, swap, outcome).map(Some);
                }
            }
            outcome.written_keys += 1;
        }
        Ok(None)
    }

    /// Decided here and on every replica alike: by the data as of the entry before
    /// this one, and by the clock reading that travels in the command.
    ///
    /// A compare-and-swap is alone in its entry. Were it not, the batch that must
    /// be written before it could hold half of an entry, and a replica that lost
    /// the other half in a crash would decide the first half again on other data.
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

fn count_verdict(verdict: Verdict) {
    match verdict {
        Verdict::New => {}
        Verdict::Duplicate => {
            metrics::counter!("esker_apply_duplicate_writes_total").increment(1);
        }
        Verdict::Forgotten => {
            metrics::counter!("esker_apply_forgotten_writes_total").increment(1);
        }
    }
}
