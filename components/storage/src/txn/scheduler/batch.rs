//! Batches: the commands that wait for one counter share a view and a log entry.
//!
//! A command holds its latches for a whole Raft round, which would limit a counter to one operand in
//! each round. So commands on a counter join its *open* batch. A batch closes when the one before
//! it has released its latches, and then runs as one command on the keys of all its members.
//!
//! The members are decided in order. Each sees its predecessors' edits to shared locks, but none of
//! their other changes. A member that has a key with such a change is left to a later batch.

use std::collections::{BTreeSet, HashMap};
use std::mem::take;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use esker_common::quota::AsyncPermit;
use esker_model::{PeerId, RegionId, Term};
use esker_raftstore::{Leaseholder, Mutation, RequestError};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{CommandContext, Decide, MAX_NONBLOCKING_KEYS, Needs, Outcome};
use crate::target::Target;
use crate::txn::changes::Changes;
use crate::txn::inline::Inline;
use crate::txn::key::Key;
use crate::txn::latches::{Latches, hash};
use crate::txn::operands::EditedLocks;
use crate::{Storage, StorageError};

/// The most commands in one batch. Further ones open the next.
const MAX_BATCH_COMMANDS: usize = 128;

/// A larger command runs by itself.
const MAX_MEMBER_BYTES: usize = 64 << 10;

/// A batch whose changes have reached this size leaves its other members to a later one. One more
/// member cannot take it past the size of a log entry.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// An upper bound on the bytes of a mutation, apart from its key and value.
const MUTATION_BYTES: usize = 32;

/// The batches of a store.
#[derive(Default)]
pub(super) struct Batches {
    /// The future that runs a batch owns it, so nobody joins one that will never run.
    open: Mutex<HashMap<BatchKey, Weak<Batch>>>,
    /// A batch holds its counter's turn from its closing until it releases its latches. The
    /// counter's own latch would not do, because all latches must be acquired in one order.
    turns: Latches,
}

/// What a batch's members have in common: the hash of the counter, the region, the version of its
/// range, and the peer and the term if their requests name them.
type BatchKey = (u64, RegionId, u64, Option<PeerId>, Option<Term>);

fn batch_key(counter: u64, Target { region, context, .. }: Target) -> BatchKey {
    (counter, region, context.epoch.version, context.peer, context.term)
}

struct Batch {
    target: Target,
    members: Mutex<Vec<Member>>,
}

struct Member {
    keys: Arc<[Key]>,
    needs: Needs,
    command: Box<dyn Command>,
    is_decided: bool,
    _permits: (AsyncPermit, Option<AsyncPermit>),
}

/// A command, whatever its result's type.
trait Command: Send {
    /// Returns whether its changes are to be written.
    fn decide(&mut self, cx: CommandContext<'_>) -> bool;

    /// Responds with its decision, or with the error of its batch.
    fn respond(self: Box<Self>, error: Option<StorageError>, unconfirmed: Option<Leaseholder>);
}

struct Typed<A, F> {
    decide: Option<F>,
    decision: Option<Result<A, StorageError>>,
    done: oneshot::Sender<Outcome<A>>,
}

impl<A: Send, F: Decide<A>> Command for Typed<A, F> {
    fn decide(&mut self, cx: CommandContext<'_>) -> bool {
        self.decision = self.decide.take().filter(|_| !self.done.is_closed()).map(|it| it(cx));
        matches!(self.decision, Some(Ok(_)))
    }

    fn respond(self: Box<Self>, error: Option<StorageError>, unconfirmed: Option<Leaseholder>) {
        let Typed { decision, done, .. } = *self;
        if let Some(outcome) = error.map(Err).or(decision) {
            let _ = done.send((outcome, unconfirmed));
        }
    }
}

impl Storage {
    /// The hash of the counter whose batch the command joins, if any. It prefers a busy counter.
    pub(super) fn batch_of(&self, target: Target, keys: &[Key], needs: Needs) -> Option<u64> {
        let is_small = keys.len() <= MAX_NONBLOCKING_KEYS && needs.bytes <= MAX_MEMBER_BYTES;
        if !needs.may_join_batch || needs.ranges || needs.time || !is_small {
            return None;
        }
        let turns = &self.txn().scheduler.batches.turns;
        let counters = keys.iter().filter(|key| self.txn().counters.contains(key));
        let counter = counters.map(|key| hash(&key.stored)).min_by_key(|it| !turns.is_held(*it))?;
        // A member's key outside the region would fail the whole batch.
        let region = self.store().delegates().get(target.region)?.descriptor();
        let is_inside = region.epoch.is_same_range(target.context.epoch)
            && keys.iter().all(|key| key.check_in(&region).is_ok());
        is_inside.then_some(counter)
    }

    /// Adds a command to a counter's open batch. If there is none, the result runs a new one.
    pub(super) fn join_batch<A: Send + 'static>(
        &self,
        (counter, target): (u64, Target),
        (keys, needs, permit): (Arc<[Key]>, Needs, AsyncPermit),
        decide: impl Decide<A>,
        done: oneshot::Sender<Outcome<A>>,
    ) -> Result<Inline, RequestError> {
        let scheduler = &self.txn().scheduler;
        let must_wait = scheduler.batches.turns.is_held(counter);
        let waiting = must_wait.then(|| scheduler.waiting_permit(permit.bytes())).transpose()?;
        let command = Box::new(Typed { decide: Some(decide), decision: None, done });
        let member =
            Member { keys, needs, command, is_decided: false, _permits: (permit, waiting) };
        let batch = {
            let mut open = scheduler.batches.open.lock();
            if let Some(batch) = open.get(&batch_key(counter, target)).and_then(Weak::upgrade)
                && batch.members.lock().len() < MAX_BATCH_COMMANDS
            {
                batch.members.lock().push(member);
                return Ok(Inline::default());
            }
            let batch = Arc::new(Batch { target, members: Mutex::new(vec![member]) });
            open.insert(batch_key(counter, target), Arc::downgrade(&batch));
            batch
        };
        Ok(scheduler.inline.begin(self.clone().run_batch(counter, batch), true))
    }

    /// The future is boxed because it starts another for the members that are left.
    fn run_batch(self, counter: u64, batch: Arc<Batch>) -> BoxFuture<'static, ()> {
        let run = async move {
            let scheduler = &self.txn().scheduler;
            let turn = scheduler.batches.turns.acquire(vec![counter]).await;
            scheduler.batches.close(counter, &batch);
            let (keys, needs) = batch.union();
            // The members have their own callers, so nobody cancels the batch.
            let ((mut caller, _open), mut unconfirmed) = (oneshot::channel(), None);
            let (target, decided) = (batch.target, batch.clone());
            let decide = move |cx: CommandContext<'_>| decided.decide(cx);
            let caller = (&mut caller, &mut unconfirmed);
            let mut error = self
                .under_latches(target, keys, (0, Some(turn)), needs, decide, caller)
                .await
                .err();
            let mut members = take(&mut *batch.members.lock());
            let has_failed = error.is_some();
            let may_run_later = !has_failed || members.iter().any(|member| member.is_decided);
            for member in members.extract_if(.., |member| member.is_decided || !may_run_later) {
                let error = match &error {
                    Some(StorageError::Region(shared)) => Some(shared.clone().into()),
                    // Other errors cannot be copied, and a retry meets them again.
                    _ if has_failed => {
                        error.take().or(Some(RequestError::Undetermined(target.region).into()))
                    }
                    _ => None,
                };
                member.command.respond(error, unconfirmed.clone());
            }
            if !members.is_empty() {
                let later = Arc::new(Batch { target, members: Mutex::new(members) });
                let key = batch_key(counter, target);
                scheduler.batches.open.lock().entry(key).or_insert_with(|| Arc::downgrade(&later));
                drop(scheduler.inline.begin(self.clone().run_batch(counter, later), false));
            }
        };
        metrics::scoped(run).boxed()
    }
}

impl Batches {
    fn close(&self, counter: u64, batch: &Arc<Batch>) {
        let (mut open, key) = (self.open.lock(), batch_key(counter, batch.target));
        if open.get(&key).is_some_and(|open| open.as_ptr() == Arc::as_ptr(batch)) {
            open.remove(&key);
        }
    }
}

impl Batch {
    /// The keys and the needs of all members.
    fn union(&self) -> (Arc<[Key]>, Needs) {
        let (members, mut needs) = (self.members.lock(), Needs::default());
        for member in members.iter() {
            needs.safe_point |= member.needs.safe_point;
            needs.max_ts |= member.needs.max_ts;
            needs.space |= member.needs.space;
        }
        let keys: BTreeSet<&Key> = members.iter().flat_map(|member| member.keys.iter()).collect();
        (keys.into_iter().cloned().collect(), needs)
    }

    fn decide(&self, cx: CommandContext<'_>) -> Result<(), StorageError> {
        let (mut edited, mut bytes, mut decided) = (EditedLocks::default(), 0, 0);
        // The stored keys that have changes other than edits.
        let mut changed = BTreeSet::<Bytes>::new();
        for member in self.members.lock().iter_mut() {
            if bytes + edited.bytes() >= MAX_BATCH_BYTES {
                break;
            }
            if member.keys.iter().any(|key| changed.contains(&key.stored)) {
                continue;
            }
            (member.is_decided, decided) = (true, decided + 1);
            let mut changes = Changes::default();
            let is_written = member.command.decide(CommandContext {
                keys: &member.keys,
                reader: cx.reader.with_edited_locks(&edited),
                changes: &mut changes,
                ..cx
            });
            if !is_written {
                continue;
            }
            edited.apply(cx.reader, &mut changes)?;
            for mutation in &changes.mutations {
                let (record, value) = match mutation {
                    Mutation::Put { key, value, .. } => (Some(key), value.len()),
                    Mutation::Delete { key, .. } => (Some(key), 0),
                    _ => (None, 0),
                };
                bytes += MUTATION_BYTES + record.map_or(0, Bytes::len) + value;
                let keys = member.keys.iter().map(|key| &key.stored);
                changed.extend(
                    keys.filter(|key| record.is_none_or(|it| it.starts_with(key))).cloned(),
                );
            }
            cx.changes.mutations.append(&mut changes.mutations);
            cx.changes.holders.append(&mut changes.holders);
            cx.changes.published.append(&mut changes.published);
        }
        metrics::counter!("esker_txn_counter_batches_total").increment(1);
        metrics::counter!("esker_txn_counter_commands_total").increment(decided);
        edited.write((cx.reader, cx.recent), cx.changes)
    }
}
