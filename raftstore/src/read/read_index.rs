//! ReadIndex reads, from request to response. These are the reads that no lease could serve on the
//! caller's thread.
//!
//! A read passes through four queues. It waits for the end of the turn, then for the leader's
//! confirmation, then for this replica to apply the read index, and finally for the leader to apply
//! as far as the view that was taken for it.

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
    /// The pending reads. They are boxed, because most regions have none.
    pending: Option<Box<PendingReads>>,
    /// The number of the next ReadIndex request. No number is used twice.
    next_number: u64,
    /// The last entry that was submitted to the apply worker. No view can include a later one.
    given: LogIndex,
    /// The applied index that the leader of the latest term is known to have reached. An earlier
    /// leader may have been further ahead, but only with a majority that has been lost permanently.
    leader_applied: (Term, LogIndex),
}

/// The four queues. Every read is in exactly one, and is served once. Together they hold at most
/// [`MAX_WAITING_READS`].
#[derive(Default)]
struct PendingReads {
    /// This turn's reads, which one confirmation will serve. Empty after every `collect`.
    waiting: Vec<ReadRequest>,
    /// Reads whose confirmation is in flight, keyed by request number. The group reports each
    /// number once, as confirmed or failed.
    confirming: BTreeMap<u64, Vec<ReadRequest>>,
    /// Confirmed reads with their read index, in the order of confirmation. After a `collect`,
    /// either the first one's index is not yet applied here, or a snapshot is being installed.
    confirmed: VecDeque<(LogIndex, Vec<ReadRequest>)>,
    /// A follower's reads that have their view, with the last entry that the view may include. They
    /// wait until the leader is known to have applied that entry. A leader has none after a
    /// `collect`.
    ahead: VecDeque<(LogIndex, KvSnapshot, Vec<ReadRequest>)>,
    /// The highest view index for which the leader has been asked again.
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

    /// Queues a validated read.
    pub fn push(&mut self, request: ReadRequest) {
        self.pending.get_or_insert_default().waiting.push(request);
    }

    /// Takes this turn's reads, with the request number under which the group should confirm them.
    pub fn next_round(&mut self) -> Option<(u64, Vec<ReadRequest>)> {
        let pending = self.pending.as_mut().filter(|pending| !pending.waiting.is_empty())?;
        let number = self.next_number;
        self.next_number += 1;
        Some((number, std::mem::take(&mut pending.waiting)))
    }

    /// The number for an extra round without reads, if a follower's views may be waiting to learn
    /// the leader's applied index. All of the leader's messages carry that index.
    ///
    /// A follower asks once for each view that is ahead of the leader, unless a round is in flight.
    /// The read index in the reply covers the view. A leader that replied with an index that it had
    /// not applied starts a round once it has applied the last such index.
    pub fn next_round_for_views(&mut self, applied: LogIndex) -> Option<u64> {
        let pending = self.pending.as_mut()?;
        if pending.replied_ahead.take_if(|index| *index <= applied).is_none() {
            let (index, ..) = pending.ahead.back().filter(|_| pending.confirming.is_empty())?;
            pending.asked_for = Some(*index).filter(|index| *index > pending.asked_for)?;
        }
        self.next_number += 1;
        Some(self.next_number - 1)
    }

    /// Records that this leader has given a follower a read index that it has yet to apply.
    pub fn replied_ahead(&mut self, index: LogIndex) {
        self.pending.get_or_insert_default().replied_ahead = Some(index);
    }

    /// Registers reads that the group has been asked to confirm.
    pub fn await_confirmation(&mut self, number: u64, reads: Vec<ReadRequest>) {
        let earlier = self.pending.get_or_insert_default().confirming.insert(number, reads);
        assert!(earlier.is_none(), "ReadIndex request {number} was made twice");
    }

    /// Records that the reads of this request must see the entries up to `index`.
    pub fn confirmed(&mut self, number: u64, index: LogIndex) {
        if let Some(pending) = &mut self.pending
            && let Some(reads) = pending.confirming.remove(&number)
        {
            pending.confirmed.push_back((index, reads));
        }
    }

    /// Takes the reads of a request that cannot be confirmed, for the caller to refuse.
    pub fn take_failed(&mut self, number: u64) -> Option<Vec<ReadRequest>> {
        self.pending.as_mut()?.confirming.remove(&number)
    }

    /// Takes the reads that wait for this replica or its leader to apply, for the caller to refuse.
    pub fn take_confirmed(&mut self) -> Vec<ReadRequest> {
        let Some(pending) = &mut self.pending else { return Vec::new() };
        let confirmed = pending.confirmed.drain(..).map(|(_, reads)| reads);
        confirmed.chain(pending.ahead.drain(..).map(|(_, _, reads)| reads)).flatten().collect()
    }

    /// Records the applied index that the region's leader has reported.
    pub fn leader_is_at(&mut self, term: Term, index: LogIndex) {
        self.leader_applied = self.leader_applied.max((term, index));
    }

    /// Records the last entry submitted to the apply worker, which may apply it before this peer is
    /// told.
    pub fn given_to_apply(&mut self, index: LogIndex) {
        self.given = index;
    }

    /// The last entry that was submitted to the apply worker.
    pub fn given(&self) -> LogIndex {
        self.given
    }

    /// Whether any read, here or at a follower, is waiting for this replica or its leader to apply
    /// entries.
    pub fn is_waiting(&self) -> bool {
        self.pending.as_deref().is_some_and(|it| {
            !it.confirmed.is_empty() || !it.ahead.is_empty() || it.replied_ahead.is_some()
        })
    }

    /// Takes views for the reads whose index is at most `applied`. Do not call this while a
    /// snapshot is replacing the data.
    pub fn take_views(&mut self, kv: &KvEngine, applied: LogIndex) {
        let Some(pending) = &mut self.pending else { return };
        let mut view = None;
        let readable = applied;
        bug!(ReadBeforeApply, readable = LogIndex(u64::MAX));
        while pending.confirmed.front().is_some_and(|(index, _)| *index <= readable) {
            let Some((_, reads)) = pending.confirmed.pop_front() else { break };
            let view = view.get_or_insert_with(|| kv.snapshot());
            // Use an upper bound. The view's exact index is in the engine, but a worker must not
            // read the disk.
            let at_most = self.given.max(applied);
            pending.ahead.push_back((at_most, view.clone(), reads));
        }
    }

    /// Serves the reads whose view is not ahead of the leader. This peer may be the leader itself.
    ///
    /// The condition matters on a follower, which may have applied more than its leader. A client
    /// that read the newer data here, and then made a lease read at the leader, would see time run
    /// backwards.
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

    /// Fails all pending reads.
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
        // The apply worker may have applied 9, but has reported only 8.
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
