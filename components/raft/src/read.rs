//! ReadIndex: linearizable reads that need neither a clock nor a log entry (dissertation §6.4).
//!
//! A leader records its commit index and sends a round of heartbeats to confirm that it is still
//! the leader. Once a quorum has replied, that index covers every write that completed before the
//! read began. All waiting reads share one round. A read that arrives while a round is in flight
//! waits for the next round, because the replies to the current round may predate the read.
//! Followers forward their reads to the leader, also in batches.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use thiserror::Error;

use crate::types::{LogIndex, PeerId, Time};

/// The maximum number of pending reads in one group.
pub const MAX_PENDING_READS: usize = 1 << 16;

/// The maximum number of rounds in flight.
pub const MAX_READ_ROUNDS: usize = 8;

/// Why a read was rejected immediately.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum ReadError {
    /// There is no leader to ask.
    #[error("peer {peer} knows no leader to confirm a read with")]
    NoLeader {
        /// The peer.
        peer: PeerId,
    },
    /// A witness has no data to read.
    #[error("peer {peer} is a witness and holds no data to read")]
    Witness {
        /// The peer.
        peer: PeerId,
    },
    /// Too many reads are waiting.
    #[error("{MAX_PENDING_READS} reads are already waiting at peer {peer}")]
    TooMany {
        /// The peer.
        peer: PeerId,
    },
}

/// The origin of a read that waits for an index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Reader {
    /// A read of the local driver, with the driver's id for it.
    Local(u64),
    /// A batch of a follower's reads.
    Forwarded { peer: PeerId, batch: u64 },
}

#[derive(Debug)]
struct Round {
    number: u64,
    index: LogIndex,
    readers: Vec<Reader>,
}

/// The leader's pending reads. They are boxed because most groups have none.
#[derive(Debug, Default)]
pub(crate) struct ReadRounds(Option<Box<Rounds>>);

#[derive(Debug, Default)]
struct Rounds {
    waiting: Vec<Reader>,
    /// The rounds in flight, ordered by number. Their read indexes never decrease.
    in_flight: VecDeque<Round>,
    /// The number of reads in `waiting` and `in_flight`.
    pending: usize,
}

impl ReadRounds {
    /// Checks the queue of a leader that has started `begun` rounds. `committed` is the range of
    /// committed entries from its own term.
    pub fn check_invariants(&self, begun: u64, committed: RangeInclusive<LogIndex>) {
        let Some(rounds) = &self.0 else { return };
        assert!(rounds.in_flight.len() <= MAX_READ_ROUNDS, "read rounds are within their limit");
        let (mut reads, mut before) = (rounds.waiting.len(), (0, LogIndex(0)));
        for Round { number, index, readers } in &rounds.in_flight {
            assert!(before.0 < *number && *number <= begun, "each read round has a new number");
            assert!(before.1 <= *index, "read indexes never fall");
            assert!(committed.contains(index), "a read index is committed in the leader's term");
            reads += readers.len();
            before = (*number, *index);
        }
        assert_eq!(rounds.pending, reads, "each pending read waits or is in one round");
    }

    pub fn is_full(&self) -> bool {
        self.0.as_ref().is_some_and(|rounds| rounds.pending >= MAX_PENDING_READS)
    }

    pub fn add(&mut self, reader: Reader) {
        assert!(!self.is_full(), "pending reads are within their limit");
        let rounds = self.0.get_or_insert_default();
        rounds.pending += 1;
        rounds.waiting.push(reader);
    }

    pub fn is_idle(&self) -> bool {
        self.0.as_ref().is_none_or(|rounds| rounds.pending == 0)
    }

    /// Whether reads are waiting for a new round, and the limit on rounds allows one.
    pub fn may_begin(&self) -> bool {
        self.0.as_ref().is_some_and(|rounds| {
            !rounds.waiting.is_empty() && rounds.in_flight.len() < MAX_READ_ROUNDS
        })
    }

    pub fn begin(&mut self, number: u64, index: LogIndex) {
        assert!(self.may_begin(), "a read round has reads, and is within the limit of rounds");
        let rounds = self.0.get_or_insert_default();
        let readers = std::mem::take(&mut rounds.waiting);
        rounds.in_flight.push_back(Round { number, index, readers });
    }

    /// Ends round `number` and every earlier one, because a quorum has
    /// confirmed them.
    pub fn confirmed(&mut self, number: u64, mut complete: impl FnMut(Reader, LogIndex)) {
        let Some(rounds) = &mut self.0 else { return };
        while let Some(round) = rounds.in_flight.pop_front_if(|round| round.number <= number) {
            rounds.pending -= round.readers.len();
            round.readers.into_iter().for_each(|reader| complete(reader, round.index));
        }
    }

    /// Consumes the queue and returns the ids of the local reads, which fail when leadership is
    /// lost.
    pub fn into_ids(self) -> impl Iterator<Item = u64> {
        let rounds = self.0.map(|rounds| *rounds).unwrap_or_default();
        let in_flight = rounds.in_flight.into_iter().flat_map(|round| round.readers);
        in_flight.chain(rounds.waiting).filter_map(|reader| match reader {
            Reader::Local(id) => Some(id),
            Reader::Forwarded { .. } => None,
        })
    }

    pub fn shrink(&mut self) {
        self.0 = self.0.take().filter(|rounds| rounds.pending > 0);
    }
}

#[derive(Debug)]
struct Batch {
    number: u64,
    expires: Time,
    ids: Vec<u64>,
}

/// The reads that a follower forwards to its leader. They are boxed because most groups have none.
#[derive(Debug, Default)]
pub(crate) struct ForwardedReads(Option<Box<Forwarded>>);

#[derive(Debug, Default)]
struct Forwarded {
    waiting: Vec<u64>,
    batches: VecDeque<Batch>,
    /// The number of reads in `waiting` and `batches`.
    pending: usize,
}

impl ForwardedReads {
    /// Checks that the count of pending reads is consistent with the queues.
    pub fn check_invariants(&self) {
        let Some(reads) = &self.0 else { return };
        let least = reads.waiting.len() + reads.batches.len();
        assert!(reads.pending >= least, "each waiting or forwarded read is counted");
        assert_eq!(reads.pending == 0, least == 0, "each counted read waits or is in a batch");
    }

    pub fn is_idle(&self) -> bool {
        self.0.as_ref().is_none_or(|reads| reads.pending == 0)
    }

    pub fn is_full(&self) -> bool {
        self.0.as_ref().is_some_and(|reads| reads.pending >= MAX_PENDING_READS)
    }

    pub fn add(&mut self, id: u64) {
        assert!(!self.is_full(), "pending reads are within their limit");
        let reads = self.0.get_or_insert_default();
        reads.pending += 1;
        reads.waiting.push(id);
    }

    pub fn has_waiting(&self) -> bool {
        self.0.as_ref().is_some_and(|reads| !reads.waiting.is_empty())
    }

    pub fn begin(&mut self, number: u64, expires: Time) {
        assert!(self.has_waiting(), "a batch has reads");
        let reads = self.0.get_or_insert_default();
        let ids = std::mem::take(&mut reads.waiting);
        reads.batches.push_back(Batch { number, expires, ids });
    }

    /// Takes the ids in batch `number`. Returns none if the batch has already completed.
    pub fn take_batch(&mut self, number: u64) -> Vec<u64> {
        let Some(reads) = &mut self.0 else { return Vec::new() };
        let Some(at) = reads.batches.iter().position(|batch| batch.number == number) else {
            return Vec::new();
        };
        let ids = reads.batches.remove(at).map_or(Vec::new(), |batch| batch.ids);
        reads.pending -= ids.len();
        ids
    }

    /// When the oldest batch expires.
    pub fn deadline(&self) -> Option<Time> {
        self.0.as_ref()?.batches.front().map(|batch| batch.expires)
    }

    /// Takes the ids of the expired batches, whose request or reply must have been lost.
    pub fn expired(&mut self, now: Time) -> Vec<u64> {
        let mut ids = Vec::new();
        let Some(reads) = &mut self.0 else { return ids };
        while let Some(batch) = reads.batches.pop_front_if(|batch| batch.expires <= now) {
            ids.extend(batch.ids);
        }
        reads.pending -= ids.len();
        ids
    }

    /// Consumes the queue and returns all ids. It is used when there is no longer a leader that
    /// could reply.
    pub fn into_ids(self) -> impl Iterator<Item = u64> {
        let all = self.0.map(|reads| *reads).unwrap_or_default();
        all.batches.into_iter().flat_map(|batch| batch.ids).chain(all.waiting)
    }

    pub fn shrink(&mut self) {
        self.0 = self.0.take().filter(|reads| reads.pending > 0);
    }
}
