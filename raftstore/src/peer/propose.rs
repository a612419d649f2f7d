//! The proposal path: writes and reads are validated against the current region, batched, and
//! proposed or confirmed at the end of the turn.

use esker_model::Epoch;
use esker_mutants::bug;
use esker_raft::{LogIndex, PeerId, ProposeError, Term, Time};

use super::batch::{self, Batch};
use super::{Lifecycle, Outputs, Peer, writes};
use crate::apply::{SharedApplier, dedup};
use crate::command::{Body, Command, Keys};
use crate::config::{LATE_AFTER_ROUND_TIMEOUTS, MAX_SLOWED_BYTES, MIN_THROTTLE_DELAY};
use crate::error::RequestError;
use crate::health::disk_full::DiskFullTracker;
use crate::message::{ReadRequest, RequestContext, Waiters, WriteRequest};
use crate::split::load::only;
use crate::store::shared::Shared;

impl Peer {
    /// Validates and queues a write. Returns false if it was refused, in which case the caller has
    /// its response.
    pub fn on_write<'a>(
        &mut self,
        now: Time,
        request: WriteRequest,
        shared: &Shared,
        applier: impl FnOnce() -> &'a SharedApplier,
    ) -> bool {
        self.load.count_input();
        let checked =
            self.check_write(&request).and_then(|()| self.check_horizon(&request, applier));
        let has_capacity = |()| {
            if request.context.uses_reserve {
                Ok(())
            } else {
                self.check_disk_space(now, shared.health.space(), &request.mutations)
            }
        };
        match checked.and_then(has_capacity) {
            Ok(()) => {
                for mutation in &request.mutations {
                    self.delegate.load().count(mutation.bytes() as u64, || match mutation.keys() {
                        Keys::One(key) => only(key),
                        Keys::Range(range) => range.detached(),
                    });
                }
                self.health.on_write(now);
                self.writes.push(request);
                true
            }
            Err(error) => {
                shared.held.refuse(request, error);
                false
            }
        }
    }

    fn check_write(&self, request: &WriteRequest) -> Result<(), RequestError> {
        let RequestContext { epoch, peer, term, .. } = request.context;
        self.check_here()?;
        self.check_peer(peer)?;
        if !self.leads() || self.lifecycle == Lifecycle::Corrupt {
            return Err(self.not_leader());
        }
        self.check_merge()?;
        if term.is_some_and(|term| term != self.group.term()) {
            return Err(RequestError::StaleCommand(self.id));
        }
        if bug!(AcceptStaleEpoch) {
            return Ok(());
        }
        self.check_range(epoch)?;
        if self.writes.is_full() {
            let reason = format!("region {} has too many writes in flight", self.id);
            return Err(RequestError::ServerIsBusy { reason });
        }
        if self.writes.slowed_until().is_some()
            && self.writes.waiting_bytes() + request.bytes > MAX_SLOWED_BYTES
        {
            let reason = format!("region {} is slowed, because its log is too large", self.id);
            return Err(RequestError::ServerIsBusy { reason });
        }
        let range = &self.descriptor.range;
        let Some(outside) = request.mutations.iter().find(|mutation| !mutation.lies_in(range))
        else {
            return Ok(());
        };
        let key = match outside.keys() {
            Keys::One(key) => key,
            Keys::Range(range) => range.start(),
        };
        let (key, range) = (key.clone(), range.clone());
        Err(RequestError::KeyNotInRegion { region: self.id, key, range })
    }

    /// Refuses a write that every replica would refuse at apply, which saves its client a Raft
    /// round trip.
    fn check_horizon<'a>(
        &self,
        request: &WriteRequest,
        applier: impl FnOnce() -> &'a SharedApplier,
    ) -> Result<(), RequestError> {
        let stale = batch::tag_of(request).filter(|tag| tag.horizon < self.min_horizon);
        match stale.and_then(|tag| applier().forgotten_at(self.id, self.generation, &tag)) {
            Some(applied) => Err(dedup::refusal(self.id, applied)),
            None => Ok(()),
        }
    }

    pub fn on_read(&mut self, mut request: ReadRequest, space: &DiskFullTracker) {
        self.load.count_input();
        // Record the term for the read's view: see `RegionSnapshot::term`.
        request.context.term = self.leads().then(|| self.group.term());
        match self.check_read(&request.context, space) {
            Ok(()) => self.reads.push(request),
            Err(error) => {
                let _ = request.reply.send(Err(error));
            }
        }
    }

    fn check_read(
        &self,
        context: &RequestContext,
        space: &DiskFullTracker,
    ) -> Result<(), RequestError> {
        self.check_here()?;
        if context.replica_read && self.me.witness {
            return Err(RequestError::IsWitness(self.id));
        }
        // A follower on a full disk may get no entries, and would never catch up with its leader.
        let may_serve = self.leads() || context.replica_read && !space.is_full();
        if !may_serve || self.lifecycle == Lifecycle::Corrupt {
            return Err(self.not_leader());
        }
        self.check_merge()?;
        if self.reads.is_full() {
            let reason = format!("region {} has too many reads waiting", self.id);
            return Err(RequestError::ServerIsBusy { reason });
        }
        self.check_peer(context.peer)?;
        self.check_range(context.epoch)
    }

    /// Checks that the region is initialized here, and is not being destroyed.
    pub(crate) fn check_here(&self) -> Result<(), RequestError> {
        if self.is_initialized() && !self.is_destroying() {
            Ok(())
        } else {
            Err(RequestError::RegionNotFound(self.id))
        }
    }

    /// Refuses requests while the region is waiting to be merged. It will soon either serve again
    /// or be replaced by its target, so its clients are told to look for a leader.
    fn check_merge(&self) -> Result<(), RequestError> {
        if self.merging.is_some() {
            return Err(RequestError::NotLeader { region: self.id, leader: None });
        }
        Ok(())
    }

    fn check_peer(&self, asked: Option<PeerId>) -> Result<(), RequestError> {
        match asked {
            Some(asked) if asked != self.me.id && asked.0 != 0 => {
                Err(RequestError::PeerNotMatch { region: self.id, asked, actual: self.me.id })
            }
            _ => Ok(()),
        }
    }

    fn check_range(&self, epoch: Epoch) -> Result<(), RequestError> {
        if epoch.is_same_range(self.descriptor.epoch) {
            Ok(())
        } else {
            Err(RequestError::epoch_not_match(&self.descriptor))
        }
    }

    pub(crate) fn not_leader(&self) -> RequestError {
        // Name only a leader that this peer follows in the current term. A guess would send clients
        // back and forth.
        let leader = self.leader().filter(|leader| leader.id != self.me.id);
        RequestError::NotLeader { region: self.id, leader }
    }

    /// Proposes the waiting writes, as far as the log's backlog has capacity.
    pub(crate) fn propose_waiting(&mut self, now: Time, shared: &Shared, out: &mut Outputs) {
        self.writes.end_throttling(now);
        if !self.writes.is_waiting() {
            return;
        }
        let beside = out.log.batch.bytes();
        // Validate the writes again, because the region may have split or changed its leader while
        // they waited.
        let (descriptor, term) = (&self.descriptor, self.group.term());
        let not_leader = (!self.leads()).then(|| self.not_leader());
        self.writes.refuse(&shared.held, |request| {
            if not_leader.is_some() {
                return not_leader.clone();
            }
            let RequestContext { epoch, term: wanted, .. } = request.context;
            if wanted.is_some_and(|wanted| wanted != term) {
                return Some(RequestError::StaleCommand(descriptor.id));
            }
            if bug!(AcceptStaleEpoch) {
                return None;
            }
            let fits = epoch.is_same_range(descriptor.epoch);
            (!fits).then(|| RequestError::epoch_not_match(descriptor))
        });
        let has_capacity = |peer: &Peer, proposed: usize| {
            peer.log.has_capacity_for(proposed, &shared.config)
                && shared.logs.backlog().has_share_for(beside + proposed)
        };
        if self.writes.slowed_until().is_some() || !has_capacity(self, 0) {
            return;
        }
        let pause = self.log.pause(self.snapshot_targets.percent());
        self.writes.set_slowed_until(pause.map(|pause| now + pause));
        if pause.is_some() {
            metrics::counter!("esker_log_slowed_entries_total").increment(1);
            // The log may already be ready for truncation, so check it soon.
            self.log.check_by(now + MIN_THROTTLE_DELAY);
        }
        let late_after = shared.config.round_timeout * LATE_AFTER_ROUND_TIMEOUTS;
        let is_late = self.writes.oldest_proposed_at().is_some_and(|at| at + late_after <= now);
        let mut waiting = self.writes.take_waiting().into_iter();
        let mut proposed = 0;
        while has_capacity(self, proposed)
            && (pause.is_none() || proposed == 0)
            && let Some(batch) = Batch::first_of(waiting.as_slice())
        {
            let outcome = self.group.propose(now, batch.encode(self.descriptor.epoch));
            proposed += batch.bytes();
            let count = batch.count();
            let requests = waiting.by_ref().take(count);
            match outcome {
                Ok((index, term)) => {
                    self.writes.await_outcome(now, index, term, batch::waiters(requests));
                    out.round.proposed += if is_late { 0 } else { count };
                }
                Err(refused) => {
                    let error = writes::refusal(self.id, &refused, || self.not_leader());
                    requests.for_each(|request| shared.held.refuse(request, error.clone()));
                }
            }
        }
        waiting.for_each(|request| self.writes.push(request));
    }

    /// A command with the region's current epoch.
    pub(crate) fn command(&self, body: Body) -> Command {
        Command { epoch: self.descriptor.epoch, body }
    }

    pub(crate) fn propose(
        &mut self,
        now: Time,
        command: Command,
        waiters: Waiters,
    ) -> Option<LogIndex> {
        let outcome = self.group.propose(now, command.encode());
        self.await_outcome(now, outcome, waiters)
    }

    /// Registers the waiters of an entry that the group accepted, and returns its index. If the
    /// group refused the entry, fails them with the reason.
    pub(crate) fn await_outcome(
        &mut self,
        now: Time,
        outcome: Result<(LogIndex, Term), ProposeError>,
        waiters: Waiters,
    ) -> Option<LogIndex> {
        match outcome {
            Ok((index, term)) => {
                self.writes.await_outcome(now, index, term, waiters);
                Some(index)
            }
            Err(refused) => {
                waiters.fail(&writes::refusal(self.id, &refused, || self.not_leader()));
                None
            }
        }
    }

    pub(crate) fn confirm_waiting_reads(&mut self, now: Time) {
        let Some((number, mut reads)) = self.reads.next_round() else { return };
        // This peer may have been deposed since the reads arrived. It could ask the next leader for
        // an index, but that leader does not know what the readers told this store as their leader
        // (tikv#9721).
        let leader_term = self.leads().then(|| self.group.term());
        let is_late =
            |read: &mut ReadRequest| !read.context.replica_read && read.context.term != leader_term;
        let late: Vec<_> = reads.extract_if(.., is_late).collect();
        if !late.is_empty() {
            self.refuse_reads(late);
        }
        if reads.is_empty() {
            return;
        }
        match self.group.read_index(now, number) {
            Ok(()) => self.reads.await_confirmation(number, reads),
            Err(_) => self.refuse_reads(reads),
        }
    }

    pub(crate) fn refuse_reads(&self, reads: Vec<ReadRequest>) {
        let error = if self.is_leader() || self.leader().is_none() {
            RequestError::ReadIndexNotReady(self.id)
        } else {
            self.not_leader()
        };
        for read in reads {
            // A deposed leader redirects the client. A follower read may be retried here.
            let _ = read.reply.send(Err(error.clone()));
        }
    }
}
