//! Pending writes and proposals: commands from their arrival until they are passed to the apply
//! worker. Each gets exactly one response.

use std::collections::VecDeque;

use esker_common::quota::Permit;
use esker_model::RegionId;
use esker_raft::{Entries, Entry, LogIndex, ProposeError, Term, Time};

use crate::config::MAX_WAITING_PROPOSALS;
use crate::error::RequestError;
use crate::message::{Proposal, Waiters, WriteRequest};
use crate::router::RetryPools;

pub struct Writes {
    region: RegionId,
    /// Writes that are not proposed yet, for example because the log writer has no capacity. Each
    /// is validated on arrival, and again when it is proposed. Their bytes count against the
    /// store's quota, and their number against the same limit as the proposals.
    waiting: Vec<WriteRequest>,
    /// The total size of the waiting writes.
    waiting_bytes: usize,
    /// This peer's entries whose outcome a caller waits for. Their terms never decrease, and within
    /// a term their indexes increase. From one term to the next, the index may decrease. A proposal
    /// is added when the group has accepted it. It is removed
    ///
    /// - when the entry with the same index and term is committed, and then goes to the apply
    ///   worker;
    /// - when a committed entry shows that it can never be committed;
    /// - when a snapshot covers it, the peer ends, or it times out on a deposed leader. Its outcome
    ///   is then unknown.
    ///
    /// Every waiter gets one response. No more writes are accepted at [`MAX_WAITING_PROPOSALS`].
    proposals: VecDeque<Proposal>,
    /// Whether all proposals have released their part of the store's quota.
    is_quota_released: bool,
    /// The index of a split that this peer has proposed as the leader, and has not applied yet.
    /// Another store may apply it first, and accept writes to the new region. So until it is
    /// applied here, this leader serves no lease reads, and proposes no other split.
    splitting: Option<LogIndex>,
    /// The time until which proposals are throttled, because the log is using up the quota of other
    /// logs, or the quota for a new replica. It is set only while writes wait, or were just
    /// proposed.
    slowed_until: Option<Time>,
}

esker_raft::impl_prefetch!(Writes: proposals);

impl Writes {
    pub fn new(region: RegionId) -> Self {
        Writes {
            region,
            waiting: Vec::new(),
            waiting_bytes: 0,
            proposals: VecDeque::new(),
            is_quota_released: false,
            splitting: None,
            slowed_until: None,
        }
    }

    /// Whether the limit of waiting writes and proposals is reached.
    pub fn is_full(&self) -> bool {
        self.proposals.len() + self.waiting.len() >= MAX_WAITING_PROPOSALS
    }

    /// Queues a validated write.
    pub fn push(&mut self, request: WriteRequest) {
        self.waiting_bytes += request.bytes;
        self.waiting.push(request);
    }

    /// The bytes of the writes that are not proposed yet.
    pub fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    pub fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Refuses the waiting writes for which `why` returns an error.
    pub fn refuse(
        &mut self,
        held: &RetryPools,
        why: impl Fn(&WriteRequest) -> Option<RequestError>,
    ) {
        if self.waiting.iter().all(|request| why(request).is_none()) {
            return;
        }
        self.waiting_bytes = 0;
        for request in std::mem::take(&mut self.waiting) {
            match why(&request) {
                None => self.push(request),
                Some(error) => held.refuse(request, error),
            }
        }
    }

    /// Takes all waiting writes. Those that are not proposed must be [pushed](Self::push) again.
    pub fn take_waiting(&mut self) -> Vec<WriteRequest> {
        debug_assert_eq!(
            self.waiting_bytes,
            self.waiting.iter().map(|write| write.bytes).sum::<usize>()
        );
        self.waiting_bytes = 0;
        std::mem::take(&mut self.waiting)
    }

    /// Registers the waiters of an entry that the group has accepted.
    pub fn await_outcome(&mut self, now: Time, index: LogIndex, term: Term, waiters: Waiters) {
        debug_assert!(
            self.proposals.back().is_none_or(|last| (last.term, last.index) < (term, index)),
            "proposals are ordered by term, then by index"
        );
        self.proposals.push_back(Proposal { index, term, proposed_at: now, waiters });
        self.is_quota_released = false;
    }

    /// Releases the quota of all proposals, after their entries have left memory. The callers keep
    /// waiting.
    pub fn release_quota(&mut self) {
        if std::mem::replace(&mut self.is_quota_released, true) {
            return;
        }
        for proposal in &mut self.proposals {
            if let Waiters::Write(waiters) = &mut proposal.waiters {
                waiters.iter_mut().for_each(|waiter| waiter.taken = Permit::default());
            }
        }
    }

    /// When the oldest undecided entry was proposed.
    pub fn oldest_proposed_at(&self) -> Option<Time> {
        self.proposals.front().map(|proposal| proposal.proposed_at)
    }

    /// Takes the proposals among the committed entries, so that the apply worker can respond to
    /// them. Fails those that can no longer be committed.
    pub fn take_committed(&mut self, committed: &Entries) -> Vec<Proposal> {
        let mut taken = Vec::new();
        for entry in committed {
            self.fail_superseded(entry);
            if self.proposals.front().is_some_and(|front| is_proposed_as(front, entry)) {
                taken.extend(self.proposals.pop_front());
            }
        }
        taken
    }

    /// Fails the proposals that can no longer be committed. Once an entry of a later term is
    /// committed, no entry of an earlier term can follow it in any future log.
    ///
    /// It stops at the first proposal that may still follow the committed entry. The proposals
    /// after that one have the same term and higher indexes, or later terms, so none of them is the
    /// committed entry. One of a later term may be dead, if its index is now taken. It stays queued
    /// until the proposal before it is committed or fails.
    fn fail_superseded(&mut self, committed: &Entry) {
        while let Some(front) = self.proposals.front() {
            if front.term >= committed.term && front.index > committed.index {
                break;
            }
            if is_proposed_as(front, committed) {
                break;
            }
            if let Some(dead) = self.proposals.pop_front() {
                dead.fail(&RequestError::StaleCommand(self.region));
            }
        }
    }

    /// Handles a snapshot that replaces the log up to `index`, and whose last entry has `term`. The
    /// outcome of the proposals that it covers will never be known here. Later proposals of an
    /// earlier term are dead, because terms never decrease in a log. All proposals are checked,
    /// because one of a later term may be queued behind one with a higher index that another leader
    /// has overwritten.
    pub fn replaced_up_to(&mut self, index: LogIndex, term: Term) {
        let outcome = RequestError::Undetermined(self.region);
        for proposal in std::mem::take(&mut self.proposals) {
            if proposal.index <= index {
                proposal.fail(&outcome);
            } else if proposal.term < term {
                proposal.fail(&RequestError::StaleCommand(self.region));
            } else {
                self.proposals.push_back(proposal);
            }
        }
    }

    /// Tells every proposal's callers that its outcome is unknown. Another leader may still commit
    /// it.
    pub fn abandon_proposals(&mut self) {
        let unknown = RequestError::Undetermined(self.region);
        for proposal in self.proposals.drain(..) {
            proposal.fail(&unknown);
        }
    }

    /// Fails all waiting writes and proposals.
    pub fn fail_all(&mut self, error: &RequestError) {
        debug_assert!(error.transient().is_none(), "these writes do not come back to be retried");
        self.abandon_proposals();
        self.waiting_bytes = 0;
        for write in self.waiting.drain(..) {
            let _ = write.reply.send(Err(error.clone()));
        }
    }

    /// Until when proposals are throttled.
    pub fn slowed_until(&self) -> Option<Time> {
        self.slowed_until
    }

    /// Throttles proposals until the given time, or ends the throttling.
    pub fn set_slowed_until(&mut self, until: Option<Time>) {
        self.slowed_until = until;
    }

    /// Ends the throttling if its time has passed.
    pub fn end_throttling(&mut self, now: Time) {
        self.slowed_until = self.slowed_until.filter(|until| now < *until);
    }

    pub fn is_splitting(&self) -> bool {
        self.splitting.is_some()
    }

    /// Records that the group has accepted a split.
    pub fn split_proposed(&mut self, index: LogIndex) {
        self.splitting = Some(index);
    }

    /// Records that the split at `index` has been applied here, successfully or not.
    pub fn split_is_over(&mut self, index: LogIndex) {
        if self.splitting.is_some_and(|splitting| splitting <= index) {
            self.splitting = None;
        }
    }

    /// Forgets a pending split when leadership is won or lost, because it belongs to an earlier
    /// term.
    pub fn forget_split(&mut self) {
        self.splitting = None;
    }
}

/// Whether a committed entry is the one that was proposed.
fn is_proposed_as(proposal: &Proposal, entry: &Entry) -> bool {
    proposal.index == entry.index && proposal.term == entry.term
}

/// The error for a client whose command the group has refused.
pub fn refusal(
    region: RegionId,
    refused: &ProposeError,
    not_leader: impl FnOnce() -> RequestError,
) -> RequestError {
    match refused {
        ProposeError::NotLeader { .. } => not_leader(),
        // The client retries in a moment, perhaps at the new leader.
        ProposeError::TransferInProgress { .. } => RequestError::NotLeader { region, leader: None },
        // The command itself is too large, so a retry would be refused too.
        ProposeError::TooLarge { bytes, limit } => {
            RequestError::EntryTooLarge { region, size: *bytes as u64, limit: *limit as u64 }
        }
        other => RequestError::ServerIsBusy { reason: format!("region {region}: {other}") },
    }
}

#[cfg(test)]
mod tests {
    use esker_raft::Payload;
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;
    use tokio::sync::oneshot;
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;
    use crate::message::{ResponseReceiver, Waiter, WriteResult};
    use crate::peer::batch::tests::{put, write};

    const REGION: RegionId = RegionId(7);

    #[test]
    fn writes_that_waited_are_refused_if_they_do_not_fit_any_more_and_the_others_stay() {
        let mut writes = Writes::new(REGION);
        let mut responses = Vec::new();
        for term in [3, 4, 3] {
            let (reply, response) = oneshot::channel();
            writes.push(WriteRequest { reply: reply.into(), ..write(put(), Some(Term(term)), 10) });
            responses.push(response);
        }
        let stale = RequestError::StaleCommand(REGION);
        writes.refuse(&RetryPools::new(1 << 20), |request| {
            (request.context.term != Some(Term(4))).then(|| stale.clone())
        });
        assert_eq!(responses[0].try_recv().unwrap(), Err(stale.clone()));
        assert!(responses[1].try_recv().is_err(), "it waits");
        assert_eq!(responses[2].try_recv().unwrap(), Err(stale));
        assert_eq!(writes.take_waiting().len(), 1);
        assert!(!writes.is_waiting());
    }

    /// Adds a proposal with this index and term, and returns its response channel.
    fn propose(writes: &mut Writes, index: u64, term: u64) -> ResponseReceiver<WriteResult> {
        let (reply, response) = oneshot::channel();
        let (reply, taken) = (reply.into(), Permit::default());
        let waiters = Waiters::Write(vec![Waiter { reply, tagged: None, taken }]);
        writes.await_outcome(Time(0), LogIndex(index), Term(term), waiters);
        response
    }

    fn committed(index: u64, term: u64) -> Entries {
        let entry = Entry { index: LogIndex(index), term: Term(term), payload: Payload::Noop };
        vec![entry].into()
    }

    #[test]
    fn the_entry_committed_at_its_index_decides_a_proposal() {
        let mut writes = Writes::new(REGION);
        let mut responses: Vec<_> = (8..=10).map(|index| propose(&mut writes, index, 3)).collect();
        assert_eq!(writes.take_committed(&committed(7, 3)).len(), 0);
        let taken = writes.take_committed(&committed(8, 3));
        assert_eq!(taken.iter().map(|proposal| proposal.index.0).collect::<Vec<_>>(), [8]);
        assert!(responses[0].try_recv().is_err(), "the apply worker responds");
        // Another leader's entry is committed, so this peer's later entries are gone from every
        // log.
        assert_eq!(writes.take_committed(&committed(9, 4)).len(), 0);
        for response in &mut responses[1..] {
            assert_eq!(response.try_recv().unwrap(), Err(RequestError::StaleCommand(REGION)));
        }
    }

    #[test]
    fn a_proposal_that_a_snapshot_covers_is_undetermined() {
        let mut writes = Writes::new(REGION);
        let mut covered = propose(&mut writes, 8, 3);
        let mut later = propose(&mut writes, 9, 3);
        writes.replaced_up_to(LogIndex(8), Term(3));
        assert_eq!(covered.try_recv().unwrap(), Err(RequestError::Undetermined(REGION)));
        assert!(later.try_recv().is_err(), "it may still be committed");
        writes.fail_all(&RequestError::RegionNotFound(REGION));
        assert_eq!(later.try_recv().unwrap(), Err(RequestError::Undetermined(REGION)));
    }

    #[test]
    fn a_snapshot_covers_a_proposal_that_waits_behind_one_with_a_higher_index() {
        let mut writes = Writes::new(REGION);
        // Another leader overwrote this peer's proposal of term 3, and then this peer led again.
        // The response must not wait for another commit, because the region may be idle.
        let mut lost = propose(&mut writes, 12, 3);
        let mut covered = propose(&mut writes, 9, 5);
        writes.replaced_up_to(LogIndex(10), Term(5));
        assert_eq!(covered.try_recv().unwrap(), Err(RequestError::Undetermined(REGION)));
        assert_eq!(lost.try_recv().unwrap(), Err(RequestError::StaleCommand(REGION)));
    }

    /// Generates a final log, a snapshot that replaces part of it, and one peer's proposals from
    /// the terms in which it led. For each such term, the log holds a prefix of the proposals,
    /// possibly empty.
    #[test]
    fn no_write_gets_a_wrong_outcome() {
        for seed in 0..2_000 {
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            let mut writes = Writes::new(REGION);
            let (mut log, mut responses) = (Vec::new(), Vec::new());
            for term in 1..=6 {
                let (kept, cut_off) = (rng.random_range(0..4), rng.random_range(0..4));
                let before = if kept > 0 { log.len() } else { rng.random_range(0..=log.len() + 3) };
                if rng.random() {
                    for index in (before as u64 + 1..).take(kept + cut_off) {
                        responses.push((index, term, propose(&mut writes, index, term)));
                    }
                }
                log.extend(std::iter::repeat_n(term, kept));
            }
            let last = log.len() as u64;
            let before = rng.random_range(0..=last);
            let snapshot = rng.random_range(before..=last);
            let mut taken = Vec::new();
            for (index, term) in (1..).zip(&log) {
                if index == before + 1 {
                    let term = snapshot.checked_sub(1).map_or(0, |last| log[last as usize]);
                    writes.replaced_up_to(LogIndex(snapshot), Term(term));
                }
                if index <= before || index > snapshot {
                    let proposals = writes.take_committed(&committed(index, *term));
                    taken.extend(proposals.iter().map(|taken| (taken.index.0, taken.term.0)));
                }
            }
            for (index, term, mut response) in responses {
                let happened = log.get(index as usize - 1) == Some(&term);
                let applied_here = happened && (index <= before || index > snapshot);
                let what = format!("seed {seed}, index {index} of term {term}");
                assert_eq!(taken.contains(&(index, term)), applied_here, "{what}");
                match response.try_recv() {
                    Ok(Err(RequestError::StaleCommand(_))) => assert!(!happened, "{what}"),
                    Ok(Err(RequestError::Undetermined(_))) => assert!(index <= snapshot, "{what}"),
                    // The proposal was passed to the apply worker.
                    Err(TryRecvError::Closed) => assert!(applied_here, "{what}"),
                    Err(TryRecvError::Empty) => assert!(!happened, "{what}"),
                    Ok(other) => panic!("{what}: {other:?}"),
                }
            }
        }
    }
}
