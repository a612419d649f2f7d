//! ReadIndex reads: those that no lease served on the caller's thread, from the request until the
//! response.
//!
//! A read passes through four queues: it waits for the end of the turn, then for the leader's
//! confirmation, then for this replica to be far enough, then for the leader to be as far as the
//! view that was taken for it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use esker_engine::{KvEngine, KvSnapshot};
use esker_model::Region;
use esker_mutants::bug;
use esker_raft::{LogIndex, Term};

use crate::config::MAX_WAITING_READS;
use crate::error::RequestError;
use crate::message::ReadRequest;
use crate::read::{ReadDelegate, RegionSnapshot};

pub struct Reads {
    /// The reads themselves. Boxed, because most regions have none.
    pending: Option<Box<PendingReads>>,
    /// Larger than every number under which the group was asked: none is used twice.
    next_number: u64,
    /// The last entry that the apply worker was given. No view is further.
    given: LogIndex,
    /// How far the leader of the latest term is known to have applied. An earlier leader may have
    /// been further, and only a majority that was lost permanently had that.
    leader_applied: (Term, LogIndex),
}

/// Every read is in one of the four queues, and all together are at most [`MAX_WAITING_READS`].
/// Each is served once.
#[derive(Default)]
struct PendingReads {
    /// Reads of this turn, which one confirmation will serve. Empty after every `collect`.
    waiting: Vec<ReadRequest>,
    /// Reads whose confirmation is in flight, by the number under which the group was asked. The
    /// group names each number once: confirmed, or failed.
    confirming: BTreeMap<u64, Vec<ReadRequest>>,
    /// Reads with the index that they must see, in the order of their confirmation. After a
    /// `collect` the index of the first is not applied here yet, or a snapshot is being installed.
    confirmed: VecDeque<(LogIndex, Vec<ReadRequest>)>,
    /// A follower's reads, with a view that has what they must see, and how far
    /// that view can be: they wait until the leader is known to be as far. A leader has none after a
    /// `collect`.
    ahead: VecDeque<(LogIndex, KvSnapshot, Vec<ReadRequest>)>,
    /// The furthest view for which the leader was asked again.
    asked_for: LogIndex,
    /// The last read index that this peer gave a follower before applying it itself.
    replied_ahead: Option<LogIndex>,
}

impl PendingReads {
    fn count(&self) -> usize {
        let confirming: usize = self.confirming.values().map(Vec::len).sum();
        let confirmed: usize = self.confirmed.iter().map(|(_, reads)| reads.len()).sum();
        let ahead: usize = self.ahead.iter().map(|(_, _, reads)| reads.len()).sum();
        self.waiting.len() + confirming + confirmed + ahead
    }
}

impl Reads {
    pub fn new() -> Self {
        Reads {
            pending: None,
            next_number: 1,
            given: LogIndex(0),
            leader_applied: Default::default(),
        }
    }

    pub fn is_full(&self) -> bool {
        self.pending.as_ref().is_some_and(|pending| pending.count() >= MAX_WAITING_READS)
    }

    /// Frees the memory of an idle region.
    pub fn shrink(&mut self) {
        self.pending.take_if(|pending| pending.count() == 0 && pending.replied_ahead.is_none());
    }

    /// Takes a read that has been checked.
    pub fn push(&mut self, request: ReadRequest) {
        self.pending.get_or_insert_default().waiting.push(request);
    }

    /// The reads of this turn, and the number under which the group is asked to confirm them.
    pub fn next_round(&mut self) -> Option<(u64, Vec<ReadRequest>)> {
        let pending = self.pending.as_mut().filter(|pending| !pending.waiting.is_empty())?;
        let number = self.next_number;
        self.next_number += 1;
        Some((number, std::mem::take(&mut pending.waiting)))
    }

    /// The number for a round without reads, if a follower's views may wait for the leader's applied
    /// index, which all of the leader's messages carry.
    ///
    /// A follower asks once for each view that is ahead, unless a round is in flight. The read index in
    /// the reply covers the view. A leader that replied ahead of its applied index begins a round once
    /// it has applied the last such read index.
    pub fn next_round_for_views(&mut self, applied: LogIndex) -> Option<u64> {
        let pending = self.pending.as_mut()?;
        if pending.replied_ahead.take_if(|index| *index <= applied).is_none() {
            let (index, ..) = pending.ahead.back().filter(|_| pending.confirming.is_empty())?;
            pending.asked_for = Some(*index).filter(|index| *index > pending.asked_for)?;
        }
        self.next_number += 1;
        Some(self.next_number - 1)
    }

    /// This leader has given a follower a read index that it has yet to apply.
    pub fn replied_ahead(&mut self, index: LogIndex) {
        self.pending.get_or_insert_default().replied_ahead = Some(index);
    }

    /// The group was asked to confirm these.
    pub fn await_confirmation(&mut self, number: u64, reads: Vec<ReadRequest>) {
        let earlier = self.pending.get_or_insert_default().confirming.insert(number, reads);
        assert!(earlier.is_none(), "ReadIndex request {number} was made twice");
    }

    /// The reads of this number must see what is applied up to `index`.
    pub fn confirmed(&mut self, number: u64, index: LogIndex) {
        if let Some(pending) = &mut self.pending
            && let Some(reads) = pending.confirming.remove(&number)
        {
            pending.confirmed.push_back((index, reads));
        }
    }

    /// The reads of this number cannot be confirmed; the caller refuses them.
    pub fn take_failed(&mut self, number: u64) -> Option<Vec<ReadRequest>> {
        self.pending.as_mut()?.confirming.remove(&number)
    }

    /// Reads that wait for this replica or for its leader; the caller refuses them.
    pub fn take_confirmed(&mut self) -> Vec<ReadRequest> {
        let Some(pending) = &mut self.pending else { return Vec::new() };
        let confirmed = pending.confirmed.drain(..).map(|(_, reads)| reads);
        confirmed.chain(pending.ahead.drain(..).map(|(_, _, reads)| reads)).flatten().collect()
    }

    /// The region's leader says how far it has applied.
    pub fn leader_is_at(&mut self, term: Term, index: LogIndex) {
        self.leader_applied = self.leader_applied.max((term, index));
    }

    /// The apply worker was given the entries up to this one. It may be done with them before this
    /// peer hears of it.
    pub fn given_to_apply(&mut self, index: LogIndex) {
        self.given = index;
    }

    /// The last entry that the apply worker was given.
    pub fn given(&self) -> LogIndex {
        self.given
    }

    /// Whether reads, here or at a follower, wait for this replica or for its leader to be far enough.
    pub fn is_waiting(&self) -> bool {
        self.pending.as_deref().is_some_and(|it| {
            !it.confirmed.is_empty() || !it.ahead.is_empty() || it.replied_ahead.is_some()
        })
    }

    /// Takes views for the reads for which this replica, which has applied so much, is far enough.
    /// Not to be called while a snapshot replaces the data.
    pub fn take_views(&mut self, kv: &KvEngine, applied: LogIndex) {
        let Some(pending) = &mut self.pending else { return };
        let mut view = None;
        let readable = applied;
        bug!(ReadBeforeApply, readable = LogIndex(u64::MAX));
        while pending.confirmed.front().is_some_and(|(index, _)| *index <= readable) {
            let Some((_, reads)) = pending.confirmed.pop_front() else { break };
            let view = view.get_or_insert_with(|| kv.snapshot());
            // The engine knows how far the view is, but a worker does not read the disk.
            let at_most = self.given.max(applied);
            pending.ahead.push_back((at_most, view.clone(), reads));
        }
    }

    /// Serves reads whose view is no further than the leader, which this peer may be.
    ///
    /// It matters on a follower, which may have applied more than its leader has. A
    /// reader who saw that here and then asked the leader, who reads under a lease
    /// from what it has applied, would see time run backwards.
    pub fn respond(&mut self, leads: bool, descriptor: &Arc<Region>, delegate: &Arc<ReadDelegate>) {
        let Some(pending) = &mut self.pending else { return };
        let may_show = |index: LogIndex, leader: LogIndex| leads || index <= leader;
        while let Some((index, ..)) = pending.ahead.front()
            && may_show(*index, self.leader_applied.1)
        {
            let Some((_, view, reads)) = pending.ahead.pop_front() else { break };
            for read in reads {
                let response = if read.context.epoch.is_same_range(descriptor.epoch) {
                    let view =
                        RegionSnapshot::new(view.clone(), descriptor.clone(), delegate.clone());
                    Ok(view.of_leader(read.context.term))
                } else {
                    Err(RequestError::epoch_not_match(descriptor))
                };
                let _ = read.reply.send(response);
            }
        }
    }

    /// Ends all reads that wait.
    pub fn fail_all(&mut self, error: &RequestError) {
        let Some(pending) = self.pending.take() else { return };
        let PendingReads { waiting, confirming, confirmed, ahead, .. } = *pending;
        let waiting = waiting
            .into_iter()
            .chain(confirming.into_values().flatten())
            .chain(confirmed.into_iter().flat_map(|(_, reads)| reads))
            .chain(ahead.into_iter().flat_map(|(_, _, reads)| reads));
        for read in waiting {
            let _ = read.reply.send(Err(error.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use esker_engine::{EngineOptions, MemoryEnv};
    use esker_model::{Epoch, KeyRange, PeerId, RegionId};
    use tokio::sync::oneshot;

    use super::*;
    use crate::message::RequestContext;

    const REGION: RegionId = RegionId(7);

    #[test]
    fn a_followers_read_waits_for_the_leader_when_its_view_is_further_than_its_peer_was_told() {
        let options = EngineOptions::in_memory(MemoryEnv::new());
        let kv = KvEngine::open(Path::new("/kv"), &options).unwrap();
        let epoch = Epoch::FIRST;
        let region = Region { id: REGION, range: KeyRange::all(), epoch, peers: Vec::new() };
        let region = Arc::new(region);
        let delegate = Arc::new(ReadDelegate::new(region.clone(), PeerId(1)));
        let mut reads = Reads::new();
        let (reply, mut response) = oneshot::channel();
        let context = RequestContext { epoch, ..RequestContext::default() };
        reads.push(ReadRequest { region: REGION, context, reply: reply.into() });
        let (number, round) = reads.next_round().unwrap();
        reads.await_confirmation(number, round);
        reads.confirmed(number, LogIndex(8));
        // The apply worker may be at 9, and has told the peer of 8.
        reads.given_to_apply(LogIndex(9));
        reads.take_views(&kv, LogIndex(8));
        reads.leader_is_at(Term(7), LogIndex(8));
        reads.respond(false, &region, &delegate);
        assert!(response.try_recv().is_err(), "the leader may not show this yet");
        reads.leader_is_at(Term(7), LogIndex(9));
        reads.respond(false, &region, &delegate);
        assert!(response.try_recv().unwrap().is_ok());
    }
}
