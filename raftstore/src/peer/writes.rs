//! Pending writes and proposals: commands between their request and the apply worker. Each gets
//! exactly one response.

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
    /// Writes that are not proposed yet, each checked against the region when it came, and again
    /// when it is proposed: it may wait until the log writer has capacity. Their bytes are taken
    /// from the store's quota, and their number counts with that of the proposals.
    waiting: Vec<WriteRequest>,
    /// The bytes of these.
    waiting_bytes: usize,
    /// Entries of this peer whose outcome somebody waits for. Their terms never fall, and within
    /// a term their indexes rise. From one term to the next the indexes may fall. An entry is
    /// added when the group has taken it. It leaves
    ///
    /// - with the committed entry of the same index and term, to the apply worker;
    /// - with a committed entry which shows that it can never be committed;
    /// - when a snapshot covers it, the peer ends, or it times out on a deposed leader: nobody can tell
    ///   what became of it.
    ///
    /// Every waiter gets one response. No more writes are taken when there are
    /// [`MAX_WAITING_PROPOSALS`].
    proposals: VecDeque<Proposal>,
    /// Whether all of these have given back their part of the store's quota.
    is_quota_released: bool,
    /// A split that this peer has proposed since it became the leader, and has not applied yet.
    /// Another store may apply it first and let the new region be written there: until it is
    /// applied here, this leader serves no reads under its lease, and proposes no other split.
    splitting: Option<LogIndex>,
    /// Until when no more writes are proposed, because the log takes the quota of others, or that
    /// of a new replica. Only while there are writes that wait, or were proposed just before.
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

    /// Whether more than enough wait for their outcome.
    pub fn is_full(&self) -> bool {
        self.proposals.len() + self.waiting.len() >= MAX_WAITING_PROPOSALS
    }

    /// Takes a write that has been checked.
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

    /// Refuses those of the writes that waited which do not fit any more.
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

    /// Everything that waits. What is not proposed is to be [pushed](Self::push) again.
    pub fn take_waiting(&mut self) -> Vec<WriteRequest> {
        debug_assert_eq!(
            self.waiting_bytes,
            self.waiting.iter().map(|write| write.bytes).sum::<usize>()
        );
        self.waiting_bytes = 0;
        std::mem::take(&mut self.waiting)
    }

    /// The group has taken an entry for which somebody waits.
    pub fn await_outcome(&mut self, now: Time, index: LogIndex, term: Term, waiters: Waiters) {
        debug_assert!(
            self.proposals.back().is_none_or(|last| (last.term, last.index) < (term, index)),
            "proposals are ordered by term, then by index"
        );
        self.proposals.push_back(Proposal { index, term, proposed_at: now, waiters });
        self.is_quota_released = false;
    }

    /// Gives back the quota of the proposals, whose entries have left memory. They go on waiting.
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

    /// When the entry was proposed that has waited longest for its outcome.
    pub fn oldest_proposed_at(&self) -> Option<Time> {
        self.proposals.front().map(|proposal| proposal.proposed_at)
    }

    /// The proposals among the committed entries, for the apply worker to respond. Fails those that
    /// can never be committed any more.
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

    /// Fails what can never be committed any more: a committed entry of a later
    /// term means that nothing of an earlier one follows it in any log to come.
    ///
    /// It stops at the first proposal that may still follow the committed entry. The proposals
    /// behind that one are of the same term with higher indexes, or of later terms, so none of
    /// them is the committed entry. One of a later term may be dead, if its index is taken now.
    /// It waits until the proposal that was stopped at is committed or fails.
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

    /// A snapshot, whose last entry is of `term`, takes the place of the log up to `index`. What
    /// became of the proposals there will not be known here. Those behind it that are of an earlier
    /// term are dead, because terms do not go back in a log. Every proposal is checked: one of a
    /// later term may wait behind one with a higher index, which another leader has cut off.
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

    /// Responds to every proposal that its outcome is unknown. Others may still commit it.
    pub fn abandon_proposals(&mut self) {
        let unknown = RequestError::Undetermined(self.region);
        for proposal in self.proposals.drain(..) {
            proposal.fail(&unknown);
        }
    }

    /// Responds to everybody who waits.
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

    /// Throttles proposals until then, or not at all.
    pub fn set_slowed_until(&mut self, until: Option<Time>) {
        self.slowed_until = until;
    }

    /// Ends the throttling if its time is over.
    pub fn end_throttling(&mut self, now: Time) {
        self.slowed_until = self.slowed_until.filter(|until| now < *until);
    }

    pub fn is_splitting(&self) -> bool {
        self.splitting.is_some()
    }

    /// The group has taken a split.
    pub fn split_proposed(&mut self, index: LogIndex) {
        self.splitting = Some(index);
    }

    /// A split is applied here, or was refused when it was to be applied.
    pub fn split_is_over(&mut self, index: LogIndex) {
        if self.splitting.is_some_and(|splitting| splitting <= index) {
            self.splitting = None;
        }
    }

    /// The leadership was won or lost: a split of an earlier term is no longer this peer's.
    pub fn forget_split(&mut self) {
        self.splitting = None;
    }
}

/// Whether a committed entry is the one that was proposed.
fn is_proposed_as(proposal: &Proposal, entry: &Entry) -> bool {
    proposal.index == entry.index && proposal.term == entry.term
}

/// What a client is told when the group does not take its command.
pub fn refusal(
    region: RegionId,
    refused: &ProposeError,
    not_leader: impl FnOnce() -> RequestError,
) -> RequestError {
    match refused {
        ProposeError::NotLeader { .. } => not_leader(),
        // The client waits a moment and asks again, perhaps the new leader.
        ProposeError::TransferInProgress { .. } => RequestError::NotLeader { region, leader: None },
        // Of its own size, so that it would be refused again.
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

    /// Somebody waits for an entry of this index and term.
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
        // Another leader's entry: what this one had behind it is gone from every log.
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
        // Another leader cut off what this peer had proposed in term 3. Then it led again. Nothing
        // need be committed for the response: the region may be idle.
        let mut lost = propose(&mut writes, 12, 3);
        let mut covered = propose(&mut writes, 9, 5);
        writes.replaced_up_to(LogIndex(10), Term(5));
        assert_eq!(covered.try_recv().unwrap(), Err(RequestError::Undetermined(REGION)));
        assert_eq!(lost.try_recv().unwrap(), Err(RequestError::StaleCommand(REGION)));
    }

    /// A log that comes to be, with a snapshot in the place of a part of it, and what a peer of it
    /// has proposed in the terms in which it led: the log has the beginning of what was proposed
    /// in such a term, or nothing of it.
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
                    // The apply worker has it.
                    Err(TryRecvError::Closed) => assert!(applied_here, "{what}"),
                    Err(TryRecvError::Empty) => assert!(!happened, "{what}"),
                    Ok(other) => panic!("{what}: {other:?}"),
                }
            }
        }
    }
}
