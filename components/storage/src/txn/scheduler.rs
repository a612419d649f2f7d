//! The command scheduler: latches, a view, a decision, one write, and the response.
//!
//! A command holds the latches of its keys from before it takes its view until its write is
//! applied. So the view includes every earlier command of this leader on these keys, and it always
//! includes those of earlier leaders. The write is valid only in the view's term, so no other
//! leader's command can come in between.
//!
//! That write also proves that this store still leads. A command that ends without one has a quorum confirm
//! its view before it responds.
//!
//! A command on ranges cannot latch their keys. It holds its region's latch instead, which all other
//! commands share. Commands on one counter run together, as a [`batch`].

mod batch;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use esker_common::quota::{AsyncPermit, AsyncQuota};
use esker_model::limits::MAX_COMMAND_BYTES;
use esker_model::{Region, Timestamp};
use esker_raftstore::config::RETRY_TIMEOUT;
use esker_raftstore::{Leaseholder, ReadDelegate, RequestContext, RequestError};
use esker_rpc::service::MAX_INLINE_KEYS;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::Transactions;
use super::changes::Changes;
use super::inline::InlineCommands;
use super::key::Key;
use super::latches::{self, Held, Latches, Mode};
use super::operands::EditedLocks;
use super::reader::Reader;
use super::recent_writes::Recent;
use super::straddling::fence_rollbacks;
use crate::target::{Target, check_key};
use crate::{Storage, StorageError};

/// The fixed quota charged for each command in flight.
const COMMAND_OVERHEAD_BYTES: usize = 4 << 10;

/// The minimum size charged for each key of a command, which limits a command to 32,768 keys.
const MIN_KEY_BYTES: usize = 256;

/// A command with more keys than this runs its decision on a blocking thread.
pub(super) const MAX_NONBLOCKING_KEYS: usize = 64;

/// How often a command whose write is in flight checks whether this store still leads.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct Scheduler {
    pub latches: Latches,
    /// Keyed by region id. A command acquires its region's latch before those of its keys.
    regions: Latches,
    batches: batch::Batches,
    inline: InlineCommands,
    in_flight: AsyncQuota,
    /// A separate quota for commands that wait for a latch. Without it, retries on one key whose
    /// write hangs would take the whole quota away from all other regions.
    waiting: AsyncQuota,
}

impl Scheduler {
    /// A scheduler that admits `bytes` of commands in flight.
    pub fn new(bytes: usize) -> Self {
        Scheduler {
            latches: Latches::default(),
            regions: Latches::default(),
            batches: Default::default(),
            inline: InlineCommands::default(),
            in_flight: AsyncQuota::new(bytes),
            waiting: AsyncQuota::new(bytes / 2),
        }
    }

    /// Acquires the latches of a command of size `bytes`. Fails if too many commands are already
    /// waiting. The future must run to completion.
    pub async fn latch(&self, hashes: Vec<u64>, bytes: usize) -> Result<Held<'_>, RequestError> {
        let must_wait = hashes.iter().any(|hash| self.latches.is_held(*hash));
        let _waiting = must_wait.then(|| self.waiting_permit(bytes)).transpose()?;
        Ok(self.latches.acquire(hashes).await)
    }

    /// Like [`latch`](Self::latch), for the latch of a region.
    async fn latch_region(
        &self,
        region: u64,
        mode: Mode,
        bytes: usize,
    ) -> Result<Held<'_>, RequestError> {
        if let Some(held) = self.regions.try_acquire(mode, region) {
            return Ok(held);
        }
        let _waiting = self.waiting_permit(bytes)?;
        Ok(self.regions.acquire_in(mode, vec![region]).await)
    }

    fn waiting_permit(&self, bytes: usize) -> Result<AsyncPermit, RequestError> {
        let permit = self.waiting.try_acquire(bytes.min(self.waiting.limit()));
        permit.ok_or_else(|| RequestError::ServerIsBusy {
            reason: "too many commands of transactions wait for their keys".into(),
        })
    }
}

/// What a command needs besides its latches.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Needs {
    /// The size of its values.
    pub bytes: usize,
    /// The command takes locks, so it must know the safe point.
    pub safe_point: bool,
    /// The command computes a commit timestamp.
    pub max_ts: bool,
    /// The command is refused on a full disk. Commands that finish a transaction are not, because
    /// its locks block readers.
    pub space: bool,
    /// The command may read a lot, although it has few keys.
    pub time: bool,
    /// The command may take locks that stay in memory.
    pub volatile_locks: bool,
    /// The command works on ranges, so no other command of its region may run beside it.
    pub ranges: bool,
    /// The command finds everything about a counter through the counter's lock, so it can run in a
    /// batch.
    pub may_join_batch: bool,
    /// The transaction for which the command wants its keys exclusively. If it writes nothing, it
    /// claims the counters among them.
    pub writer: Option<Timestamp>,
}

impl Needs {
    /// The needs of a command on ranges that only ends locks or removes garbage.
    pub fn for_ranges() -> Needs {
        Needs { ranges: true, time: true, ..Needs::default() }
    }

    /// The needs of a command that only changes or ends a transaction's existing locks.
    pub fn batched() -> Needs {
        Needs { may_join_batch: true, ..Needs::default() }
    }
}

/// The inputs and the output of a command's decision.
pub(super) struct CommandContext<'a> {
    pub keys: &'a [Key],
    pub region: &'a Region,
    pub reader: Reader<'a>,
    pub recent: Recent<'a>,
    pub changes: &'a mut Changes,
    pub shared: &'a Transactions,
    /// Zero unless the command needs it.
    pub safe_point: Timestamp,
    /// The store's clock, in seconds since 1970.
    pub now_s: u64,
    /// Whether the command's keys are plain keys, to which the key-mode check applies.
    pub may_have_raw_values: bool,
}

/// A command's decision. If it returns an error, nothing is written.
pub(super) trait Decide<A>:
    FnOnce(CommandContext<'_>) -> Result<A, StorageError> + Send + 'static
{
}

impl<A, F: FnOnce(CommandContext<'_>) -> Result<A, StorageError> + Send + 'static> Decide<A> for F {}

/// A command's result, and its view's leaseholder if no write has confirmed the view.
type Outcome<A> = (Result<A, StorageError>, Option<Leaseholder>);

impl Storage {
    /// Lets short commands run in their callers' tasks. Never completes.
    pub(crate) async fn watch_inline_commands(&self) {
        self.txn().scheduler.inline.run_watchdog().await;
    }

    /// Runs a command on `keys`, and returns the result of `decide` once its changes are applied.
    pub(super) async fn execute<A: Send + 'static>(
        &self,
        target: Target,
        keys: impl Into<Arc<[Key]>>,
        needs: Needs,
        decide: impl FnOnce(CommandContext<'_>) -> Result<A, StorageError> + Send + 'static,
    ) -> Result<A, StorageError> {
        let keys = keys.into();
        let permit = self.reserve_command(target, &keys, needs).await?;
        let context = RequestContext { replica_read: false, tag: None, ..target.context };
        let target = Target { context, ..target };
        let (mut done, output) = oneshot::channel();
        if let Some(counter) = self.batch_of(target, &keys, needs) {
            self.join_batch((counter, target), (keys, needs, permit), decide, done)?.await;
        } else {
            let (storage, may_run_inline) = (self.clone(), keys.len() <= MAX_INLINE_KEYS);
            let command = metrics::scoped(async move {
                let mut unconfirmed = None;
                let (size, caller) = ((permit.bytes(), None), (&mut done, &mut unconfirmed));
                let outcome =
                    storage.under_latches(target, keys, size, needs, decide, caller).await;
                drop((permit, storage));
                let _ = done.send((outcome, unconfirmed));
            });
            self.txn().scheduler.inline.begin(command, may_run_inline).await;
        }
        let (outcome, unconfirmed) =
            output.await.map_err(|_| RequestError::Undetermined(target.region))?;
        self.begin_confirmation(&target, unconfirmed).wait(self.store()).await?;
        outcome
    }

    pub(super) async fn reserve_command(
        &self,
        target: Target,
        keys: &[Key],
        needs: Needs,
    ) -> Result<AsyncPermit, RequestError> {
        let size = needs.bytes + keys.iter().map(|key| key.stored.len()).sum::<usize>();
        let counted = size.max(keys.len() * MIN_KEY_BYTES);
        if counted > MAX_COMMAND_BYTES {
            let (size, limit) = (counted as u64, MAX_COMMAND_BYTES as u64);
            return Err(RequestError::EntryTooLarge { region: target.region, size, limit });
        }
        let bytes = COMMAND_OVERHEAD_BYTES + size + size_of_val(keys);
        // On a small node, the largest command takes the whole quota.
        let quota = &self.txn().scheduler.in_flight;
        let permit = quota.acquire_timeout(bytes.min(quota.limit()), RETRY_TIMEOUT).await;
        permit.ok_or_else(|| RequestError::ServerIsBusy {
            reason: "too many commands of transactions are in flight".into(),
        })
    }

    async fn under_latches<A: Send + 'static>(
        &self,
        target: Target,
        keys: Arc<[Key]>,
        (bytes, turn): (usize, Option<Held<'_>>),
        needs: Needs,
        decide: impl Decide<A>,
        (caller, unconfirmed): (&mut oneshot::Sender<Outcome<A>>, &mut Option<Leaseholder>),
    ) -> Result<A, StorageError> {
        let region = target.region;
        let hashes = keys.iter().map(|key| latches::hash(&key.stored)).collect();
        let scheduler = &self.txn().scheduler;
        let mode = if needs.ranges { Mode::Exclusive } else { Mode::Shared };
        let region_latch = scheduler.latch_region(region.0, mode, bytes).await?;
        let latches = (scheduler.latch(hashes, bytes).await?, region_latch, turn);
        if caller.is_closed() {
            return Err(RequestError::StaleCommand(region).into());
        }
        if needs.safe_point {
            self.await_raw_writes(&keys).await?;
        }
        let view;
        (view, *unconfirmed) = self.unconfirmed_view(target).await?;
        let term = view.term().ok_or(RequestError::NotLeader { region, leader: None })?;
        if target.context.term.is_some_and(|asked| asked != term) {
            return Err(RequestError::StaleCommand(region).into());
        }
        // A straddling key is never locked, but its transaction must still be able to finish, or
        // its other locks would remain.
        let mut straddling = None;
        for key in keys.iter() {
            check_key(view.descriptor(), &key.stored)?;
            if needs.safe_point {
                key.check_in(view.descriptor())?;
            } else if key.straddles_end_of(view.descriptor()) {
                straddling = Some(key.clone());
            }
        }
        let inherited = self.inherited(view.descriptor(), term);
        if needs.max_ts && inherited.is_none() {
            Box::pin(self.sync_max_ts(view.descriptor(), term)).await?;
        }
        let leader = view.delegate().clone();
        let safe_point =
            if needs.safe_point { self.safe_point(region).await? } else { Timestamp::ZERO };
        let is_short = keys.len() <= MAX_NONBLOCKING_KEYS && !needs.time;
        let (shared, now_s) = (self.shared.transactions.clone(), self.now_s());
        let memory = shared.volatile_locks.of(view.descriptor(), term, needs.volatile_locks);
        let in_memory = memory.clone();
        let may_have_raw_values = self.uses_plain_keys();
        let run = move || {
            let inherited = inherited.unwrap_or(Timestamp::MAX);
            let reader = Reader::of(&view).with_volatile_locks(in_memory.as_deref());
            let recent = Recent { recent_writes: &shared.recent_writes, inherited };
            let mut changes = Changes::default();
            let output = decide(CommandContext {
                keys: &keys,
                region: view.descriptor(),
                reader,
                recent,
                changes: &mut changes,
                shared: &shared,
                safe_point,
                now_s,
                may_have_raw_values,
            });
            match needs.writer {
                Some(_) if output.is_ok() && !changes.mutations.is_empty() => {
                    shared.counters.release(&keys)
                }
                Some(start_ts) => shared.counters.claim(&keys, start_ts),
                None => {}
            }
            let output = output?;
            if !changes.edits.is_empty() {
                let mut edited = EditedLocks::default();
                edited.apply(reader, &mut changes)?;
                edited.write((reader, recent), &mut changes)?;
            }
            if let Some(key) = straddling {
                fence_rollbacks(reader, &key, &mut changes.mutations)?;
            }
            std::mem::take(&mut changes.ranges).finish(reader, &mut changes.mutations)?;
            shared.recent_writes.record(&changes.mutations)?;
            Ok((output, changes))
        };
        let (output, changes) =
            if is_short { run()? } else { Box::pin(self.read_long(region, run)).await? };
        let Changes { mut mutations, holders, published, may_stay_in_memory, .. } = changes;
        let is_latched = |key: &[u8]| self.txn().scheduler.latches.is_held(latches::hash(key));
        debug_assert!(
            holders.iter().all(|(key, _)| is_latched(key)),
            "a command changes only locks whose latches it holds"
        );
        if let Some(memory) = &memory {
            if may_stay_in_memory && memory.keep(&mutations) {
                self.txn().waits.holders_changed(&holders);
                return Ok(output);
            }
            memory.drop_removals(&mut mutations);
        }
        let forget = || memory.iter().for_each(|memory| memory.forget(&holders));
        if mutations.is_empty() {
            forget();
            self.txn().waits.holders_changed(&holders);
            return Ok(output);
        }
        *unconfirmed = None;
        // The keys must be withdrawn before the latches are released, because the next command may
        // publish the same keys.
        let held = (published, latches);
        let context =
            RequestContext { term: Some(term), uses_reserve: !needs.space, ..target.context };
        let mut write = pin!(self.store().write(region, context, mutations));
        tokio::select! {
            biased;
            written = &mut write => {
                // If the write may have happened, forget the in-memory locks, which must not hide
                // locks in the engine.
                if matches!(written, Ok(_) | Err(RequestError::Undetermined(_))) {
                    forget();
                }
                written?;
                self.txn().waits.holders_changed(&holders);
                return Ok(output);
            }
            () = self.deposed(&leader) => {
                forget();
                drop(held);
            }
        }
        // This store may not learn the outcome for a long time. If the write happens, every view of
        // a later term includes it. So the commands and reads that waited for it can proceed, and
        // learn that another store leads.
        tokio::select! {
            biased;
            written = write => written.map(|_| output).map_err(Into::into),
            () = caller.closed() => Err(RequestError::Undetermined(region).into()),
        }
    }

    /// Completes when this store no longer leads the region.
    async fn deposed(&self, region: &ReadDelegate) {
        loop {
            sleep(LEADER_CHECK_INTERVAL).await;
            if !region.leads() && !region.holds_lease(self.store().clock().now()) {
                return;
            }
        }
    }
}
