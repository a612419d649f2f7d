//! The sequencer's task: the takeover, and the loop of batches.
//!
//! **Fencing.** A batch takes its start timestamp, then confirms placement's lease, and then
//! commits. A later sequencer commits its claim after that timestamp, and before it serves. So
//! either the batch commits first and the later sequencer reads it, or the batch conflicts with the
//! claim (see `commit`). That holds however early the timestamp was taken.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_model::Timestamp;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::checkpoint::Checkpointer;
use super::commit::read_journal;
use super::jobs::Jobs;
use super::{
    Job, MAX_CONCURRENT_SCANS, MAX_QUEUED_COMMANDS, Phase, Reply, Sequencer, Term, reclaim,
};
use crate::error::{Error, Result};
use crate::eval::batch::{Batch, Command, Effects};
use crate::eval::validate::visit_keys;
use crate::journal::Journal;
use crate::layout::{self, Head};
use crate::proto::mvccpb::KeyValue;
use crate::quotas::{Budget, Quotas};
use crate::state::State;
use crate::state::cache::Cache;
use crate::state::leases::{Lease, TAKEOVER_GRACE};
use crate::state::recent::Recent;
use crate::storage::{Commit, Scan, Storage};
use crate::view::View;

/// A batch accepts no further command once its changes have this size.
const MAX_BATCH_BYTES: usize = 2 << 20;

/// The maximum number of due leases that one batch records or revokes. Each revocation reads from
/// the stores.
const MAX_DUE_LEASES: usize = 128;

/// A batch stops prefetching keys once it has read this many bytes.
const MAX_PREFETCH_BYTES: usize = 8 << 20;

/// How often an idle sequencer checks the stored head against its own. The check also keeps its
/// views above the safe point.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// How long a prepared transaction's timestamp counts as the current time.
const FRESH_TIME: Duration = Duration::from_millis(1);

/// How long the last batch may continue after its term has ended, so that its callers learn the
/// outcome.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The minimum duration of a batch while writes are refused.
const REFUSAL_INTERVAL: Duration = Duration::from_secs(1);

/// A transaction that has begun, and has verified that the stored head is the sequencer's.
struct Prepared {
    commit: Box<dyn Commit>,
    /// The time just before its timestamp was requested.
    asked_at: Instant,
    ready_at: Instant,
}

impl Prepared {
    /// The time at `now`, in the milliseconds of timestamps. It errs on the late side, so that a
    /// recorded deadline is never early.
    fn time_ms(&self, now: Instant) -> u64 {
        self.commit.start().physical() + (now - self.asked_at).as_millis() as u64
    }
}

/// The task of a sequencer. Dropping it closes the sequencer.
pub struct Task {
    sequencer: Arc<Sequencer>,
    jobs: Jobs,
    checkpointer: Checkpointer,
    obstacle: Option<Obstacle>,
    /// The due leases of the current batch, as they were before it.
    due: Vec<(i64, Lease)>,
    /// No lease is due before this time, so that a holder whose renewal was refused can retry.
    grace_end: Instant,
}

/// Why a batch was abandoned before its commit. Its outcome is then certain, so reads and watches
/// continue.
enum Obstacle {
    /// A read failed. The waiting writes get this error.
    FailedRead(Error),
    /// The batch needed an empty journal. Writes are refused until the journal is empty.
    Journal,
}

/// Takes over the keyspace. An empty one is left untouched until the first write.
pub async fn start(
    storage: Arc<dyn Storage>,
    term: Arc<dyn Term>,
    quotas: Arc<Quotas>,
) -> Result<(Arc<Sequencer>, Task)> {
    let at = storage.begin().await?.start();
    let stored = storage.get(at, vec![layout::head_row()]).await?.pop();
    let head = stored.as_ref().map(Head::read).transpose()?;
    check_restore(&*term, &head.unwrap_or(Head::EMPTY)).await?;
    let (journal, latest) = match head {
        Some(base) => read_journal(&storage, at, base).await?,
        None => (Journal::new(Head::EMPTY), Head::EMPTY),
    };
    let (sender, queue) = mpsc::channel(MAX_QUEUED_COMMANDS);
    let sequencer = Arc::new(Sequencer {
        state: Mutex::new(State::new(latest, at, journal, &quotas)),
        list_storage: storage.for_lists(),
        storage,
        term,
        quotas,
        candidates: Mutex::default(),
        queue: sender,
        renewals: Default::default(),
        scans: Semaphore::new(MAX_CONCURRENT_SCANS),
        phase: watch::Sender::new(if head.is_some() { Phase::Claimed } else { Phase::Unclaimed }),
        compacted: watch::Sender::new(Head::EMPTY.compacted),
        reclaimed: watch::Sender::new(Head::EMPTY.compacted),
    });
    let mut task = Task {
        sequencer: Arc::clone(&sequencer),
        jobs: Jobs::new(queue),
        checkpointer: Checkpointer::default(),
        obstacle: None,
        due: Vec::new(),
        grace_end: Instant::now(),
    };
    let imported = if head.is_none() { sequencer.term.earlier_pairs().await } else { Vec::new() };
    if head.is_some() || !imported.is_empty() {
        task.claim(imported).await?;
        sequencer.load_leases().await?;
        sequencer.load_restores().await?;
    }
    Ok((sequencer, task))
}

/// Fails during a restore by release 0.2.0. Such a restore writes rows in any order, so a keyspace
/// that this cluster has not used may be incomplete.
async fn check_restore(term: &dyn Term, head: &Head) -> Result<()> {
    if head.cluster != term.cluster() && term.is_restoring().await {
        return Err(Error::Storage("a restore has not finished".to_owned()));
    }
    Ok(())
}

impl Task {
    /// Runs until the term ends. Returns an error if a new sequencer has to start.
    pub async fn run(mut self) -> Result<()> {
        let sequencer = Arc::clone(&self.sequencer);
        let ended = async {
            sequencer.term.ended().await;
            sequencer.close();
            sleep(DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            result = self.run_batches() => result,
            () = ended => Ok(()),
            never = reclaim::run(&sequencer) => match never {},
        }
    }

    async fn run_batches(&mut self) -> Result<()> {
        let (sequencer, mut prepared) = (Arc::clone(&self.sequencer), None);
        while !sequencer.is_closed() {
            let (due, evicted) = {
                let mut state = sequencer.state.lock();
                (state.leases.next_due(), state.cache.evicted.take())
            };
            if let Some(evicted) = evicted {
                tokio::task::spawn_blocking(move || drop(evicted));
            }
            if self.jobs.waiting.is_empty() {
                let sync = Instant::now() + SYNC_INTERVAL;
                tokio::select! {
                    biased;
                    job = self.jobs.queue.recv() => self.jobs.waiting.extend(job),
                    () = sequencer.closed() => break,
                    () = sleep_until(due.map_or(sync, |due| due.max(self.grace_end).min(sync))) => {}
                }
            }
            prepared = self.run_batch(prepared).await?;
        }
        Ok(())
    }

    /// Writes the head, which fences every earlier sequencer. Pairs are imported only before any call is served.
    async fn claim(&mut self, imported: Vec<KeyValue>) -> Result<()> {
        let sequencer = Arc::clone(&self.sequencer);
        let head = sequencer.state.lock().head;
        check_restore(&*sequencer.term, &head).await?;
        sequencer.storage.reserve().await?;
        let prepared = sequencer.prepare().await?;
        let view = sequencer.view_with(prepared.commit.start(), &[]).await?;
        let now = Instant::now();
        let mut batch = Batch::new(view, &sequencer.state, now, prepared.time_ms(now));
        if !imported.is_empty() {
            batch.import(imported, sequencer.term.earlier_revision().await);
        }
        batch.claim(sequencer.term.cluster());
        let mut effects = batch.finish();
        sequencer.confirm().await?;
        let at = sequencer.commit_claim(prepared.commit, &mut effects).await?;
        sequencer.publish(effects, at, Duration::ZERO);
        sequencer.phase.send_if_modified(|phase| {
            let is_first = *phase == Phase::Unclaimed;
            *phase = if is_first { Phase::Claimed } else { *phase };
            is_first
        });
        Ok(())
    }

    /// Runs one batch. After a commit, it prepares the next transaction while the responses are
    /// being sent.
    async fn run_batch(&mut self, mut prepared: Option<Prepared>) -> Result<Option<Prepared>> {
        let sequencer = Arc::clone(&self.sequencer);
        if self.obstacle.is_some() || sequencer.journal_bytes() > sequencer.quotas.journal_bytes {
            prepared = None;
        }
        let refusal = self.await_writable().await?;
        // Leases expire as of this time, because a renewal that arrives while the stores stall is
        // not in the batch.
        let gathered = Instant::now();
        match &refusal {
            Some(error) => {
                self.jobs.refuse_writes(error);
                self.grace_end = gathered + TAKEOVER_GRACE;
            }
            None => self.jobs.gather(),
        }
        let is_sync = |job: &Job| matches!(job.command, Command::Sync);
        if *sequencer.phase.borrow() == Phase::Unclaimed && !self.jobs.waiting.iter().all(is_sync) {
            self.claim(Vec::new()).await?;
        }

        // Only KV commands can use an older timestamp. Other commands renew the view or record a
        // time.
        let is_plain = |job: &Job| matches!(job.command, Command::Kv(_));
        let has_due = sequencer.state.lock().leases.next_due().is_some_and(|due| due <= gathered);
        let is_idle = self.jobs.waiting.is_empty();
        let may_be_old = !has_due && !is_idle && self.jobs.waiting.iter().all(is_plain);
        let max_age = if may_be_old { SYNC_INTERVAL } else { FRESH_TIME };
        let (mut prepared, is_reused) = match prepared.filter(|it| it.ready_at.elapsed() < max_age)
        {
            Some(prepared) => (prepared, true),
            None => (sequencer.prepare().await?, false),
        };
        let due_by = Some(gathered).filter(|time| *time >= self.grace_end);
        let (mut effects, evaluated_at) = match self.evaluate(&mut prepared, due_by).await {
            Err(error @ Error::Storage(_)) => {
                // Retry a reused timestamp at once, because an explicitly moved safe point may have
                // passed it.
                self.abandon_batch((!is_reused).then_some(Obstacle::FailedRead(error)));
                return Ok(None);
            }
            evaluated => evaluated?,
        };

        let mut commit = prepared.commit;
        if sequencer.journal_bytes() > 0 && sequencer.must_be_direct(&effects) {
            if !self.checkpointer.shrink(&sequencer, 0).await? {
                self.abandon_batch(Some(Obstacle::Journal));
                return Ok(None);
            }
            commit = sequencer.prepare().await?.commit;
        }
        let (mut at, has_writes) = (commit.start(), !effects.writes.is_empty());
        // A commit needs no quorum round: it conflicts with the claim of any later sequencer.
        if !has_writes || !sequencer.term.is_current() || sequencer.is_closed() {
            sequencer.confirm().await?;
        }
        if has_writes {
            self.jobs.is_in_doubt = true;
            let committed = sequencer.commit(commit, &mut effects).await;
            self.jobs.is_in_doubt = matches!(committed, Err(Error::OutcomeUnknown(_)));
            at = committed?;
            metrics::counter!("esker_etcd_batches_total").increment(1);
        }
        sequencer.publish(effects, at, evaluated_at.elapsed());
        self.jobs.respond();
        if !has_writes {
            if is_idle && refusal.is_none() {
                self.checkpointer.advance(&sequencer, 0).await?;
            }
            return Ok(None);
        }
        // Yield, because responses and events are waiting for this thread, and no command is
        // waiting for the next transaction.
        if self.jobs.queue.is_empty() && self.jobs.waiting.is_empty() {
            tokio::task::yield_now().await;
        }
        self.checkpointer.advance(&sequencer, sequencer.quotas.journal_bytes / 2).await?;
        sequencer.prepare().await.map(Some)
    }

    fn abandon_batch(&mut self, obstacle: Option<Obstacle>) {
        self.obstacle = obstacle;
        self.jobs.requeue();
        let leases = &mut self.sequencer.state.lock().leases;
        self.due.drain(..).for_each(|(id, lease)| leases.set(id, Some(lease)));
    }

    /// Waits until the journal has space. If this batch can take no writes, it pauses and returns
    /// the error for them.
    async fn await_writable(&mut self) -> Result<Option<Error>> {
        let retry_at = Instant::now() + REFUSAL_INTERVAL;
        let error = match self.obstacle.take() {
            Some(Obstacle::FailedRead(error)) => error,
            obstacle => {
                let limit =
                    if obstacle.is_some() { 0 } else { self.sequencer.quotas.journal_bytes };
                if self.checkpointer.shrink(&self.sequencer, limit).await? {
                    return Ok(None);
                }
                self.obstacle = obstacle;
                Error::Storage("a region of etcd's keyspace takes no writes".to_owned())
            }
        };
        sleep_until(retry_at).await;
        Ok(Some(error))
    }

    /// Evaluates the waiting jobs, and then the leases that are due by `due_by`. Also returns the
    /// time of the batch.
    async fn evaluate(
        &mut self,
        prepared: &mut Prepared,
        due_by: Option<Instant>,
    ) -> Result<(Effects, Instant)> {
        let (sequencer, jobs) = (&*self.sequencer, &mut self.jobs);
        self.due.clear();
        let mut keys = Vec::new();
        for job in &jobs.waiting {
            if let Command::Kv(request) = &job.command {
                visit_keys(request, &mut |key, end| {
                    keys.extend(end.is_empty().then(|| Bytes::copy_from_slice(key)));
                });
            }
        }
        let view = sequencer.view_with(prepared.commit.start(), &keys).await?;
        let now = Instant::now();
        // Take the due leases before the commands run, so that a renewal among the commands is not
        // overwritten.
        if let Some(time) = due_by {
            self.due = sequencer.state.lock().leases.take_due(time, MAX_DUE_LEASES);
        }
        let mut batch = Batch::new(view, &sequencer.state, now, prepared.time_ms(now));
        while batch.bytes() < MAX_BATCH_BYTES
            && let Some(job) = jobs.waiting.front()
        {
            let mut budget = Budget::new(&sequencer.quotas);
            let outcome = match batch.execute(&job.command, &job.prefix, &mut budget).await {
                Err(error @ Error::Storage(_)) => return Err(error),
                outcome => outcome,
            };
            let (revision, permit) = (batch.revision(), budget.into_permit());
            let result = outcome.map(|outcome| Reply { revision, outcome, permit });
            jobs.pending.extend(jobs.waiting.pop_front().map(|job| (job, result)));
        }
        let max_bytes = batch.bytes() + MAX_BATCH_BYTES;
        for &(id, ref lease) in &self.due {
            if batch.has_changed_lease(id) || sequencer.renewals.contains(id) {
                continue;
            }
            if Some(lease.deadline) > due_by {
                batch.set_lease(id, Some(lease.recorded()));
            } else if batch.bytes() < max_bytes {
                let mut budget = Budget::new(&sequencer.quotas);
                match batch.execute(&Command::Revoke(id), &Bytes::new(), &mut budget).await {
                    Err(Error::Restoring) => batch.set_lease(id, Some(lease.renewed(now))),
                    revoked => _ = revoked?,
                }
            }
        }
        Ok((batch.finish(), now))
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.sequencer.close();
    }
}

impl Sequencer {
    /// Fails unless the stored head is this sequencer's.
    pub(super) async fn check_head(&self, at: Timestamp) -> Result<()> {
        let stored = self.storage.get(at, vec![layout::head_row()]).await?.pop();
        let (stored, phase) = (stored.as_ref().map(Head::read).transpose()?, *self.phase.borrow());
        if phase == Phase::Closed {
            return Err(Error::LeaderChanged);
        }
        if stored != (phase == Phase::Claimed).then_some(self.state.lock().journal.base) {
            return Err(Error::Storage("another writer has changed the keyspace".to_owned()));
        }
        Ok(())
    }

    async fn prepare(&self) -> Result<Prepared> {
        let asked_at = Instant::now();
        let commit = self.storage.begin().await?;
        self.check_head(commit.start()).await?;
        Ok(Prepared { commit, asked_at, ready_at: Instant::now() })
    }

    /// The view of a batch, with the current versions of `keys` prefetched.
    async fn view_with(&self, at: Timestamp, keys: &[Bytes]) -> Result<View> {
        let (mut view, missing) = {
            let mut state = self.state.lock();
            let mut view = View::of(&self.storage, at, &state);
            let missing = view.take_cached(&mut state.cache, keys);
            (view, missing)
        };
        let mut bytes = 0;
        for part in missing.chunks(view.max_rows()) {
            if bytes > MAX_PREFETCH_BYTES {
                break;
            }
            let rows: Vec<_> = part.iter().map(|key| layout::pair_row(key)).collect();
            let found = view.stored(&rows).await?;
            bytes += found.values().map(Bytes::len).sum::<usize>();
            view.take_stored(part.to_vec(), &found)?;
        }
        Ok(view)
    }

    async fn load_leases(&self) -> Result<()> {
        let now_ms = self.storage.begin().await?.start().physical();
        let view = self.view_of(&self.state.lock());
        let (mut rows, mut records) =
            (view.rows(layout::lease_rows(), Scan::Ascending, usize::MAX), Vec::new());
        while let Some(row) = rows.next().await? {
            records.push((layout::lease_id(&row.0)?, layout::decode(&row)?));
        }
        let (now, mut state) = (Instant::now(), self.state.lock());
        for (id, record) in records {
            state.leases.set(id, Some(Lease::resumed(record, now, now_ms)));
        }
        Ok(())
    }

    async fn load_restores(&self) -> Result<()> {
        let view = self.view_of(&self.state.lock());
        if let Some(row) = view.stored(&[layout::restores_row()]).await?.into_iter().next() {
            self.state.lock().restores = Arc::new(layout::decode(&row)?);
        }
        Ok(())
    }

    /// Makes a committed batch visible. `delay` is the time since it was evaluated.
    fn publish(&self, effects: Effects, at: Timestamp, delay: Duration) {
        let Effects { head, writes, changes, leases, unlogged, restores } = effects;
        let mut state = self.state.lock();
        if self.is_closed() {
            return;
        }
        // Cache the restored pairs first, because a change to one of them can only come after it.
        unlogged.into_iter().for_each(|pair| state.cache.write(pair.key.clone(), Some(pair)));
        state.apply(head, at, writes, &changes);
        if !Arc::ptr_eq(&state.restores, &restores) {
            state.set_restores(restores, &self.quotas);
        }
        for (id, lease) in leases {
            state.leases.set(id, lease.map(|lease| lease.delayed(delay)));
        }
        set_gauges(head.revision, state.leases.iter().len(), state.subscribers.watches);
        drop(state);
        self.compacted
            .send_if_modified(|known| std::mem::replace(known, head.compacted) != head.compacted);
    }

    /// Closes the sequencer: ends every stream, and frees the memory that a stalled stream would
    /// keep.
    fn close(&self) {
        if self.phase.send_replace(Phase::Closed) == Phase::Closed {
            return;
        }
        let mut state = self.state.lock();
        state.subscribers.wake_all();
        (state.cache, state.recent) = (Cache::new(0), Recent::new(i64::MAX, 0));
        (state.counts, state.leases) = Default::default();
        set_gauges(0, 0, 0);
    }
}

fn set_gauges(revision: i64, leases: usize, watches: usize) {
    metrics::gauge!("esker_etcd_revision").set(revision as f64);
    metrics::gauge!("esker_etcd_leases").set(leases as f64);
    metrics::gauge!("esker_etcd_watches").set(watches as f64);
}
