//! Batches: the waiting writes that share one entry. The writes stay intact until the group has
//! accepted the entry, so that a refusal can return each one to its caller.

use std::sync::LazyLock;

use bytes::Bytes;
use esker_model::Epoch;
use esker_mutants::bug;
use metrics::Histogram;

use crate::command::{Body, Command, Mutation, PlainWrite, TaggedCommand, Write};
use crate::config::MAX_BATCHED_ENTRY_BYTES;
use crate::message::{Waiter, Waiters, WriteRequest, WriteTag};

static COMMANDS_PER_ENTRY: LazyLock<Histogram> =
    LazyLock::new(|| metrics::histogram!("esker_commands_per_entry"));

/// The writes of one entry.
pub(super) struct Batch<'a> {
    requests: &'a [WriteRequest],
    bytes: usize,
}

impl<'a> Batch<'a> {
    /// The longest prefix of `waiting` that can share one entry.
    pub fn first_of(waiting: &'a [WriteRequest]) -> Option<Self> {
        let (first, rest) = waiting.split_first()?;
        let (mut count, mut bytes) = (1, first.bytes);
        for next in if is_swap(first) { &[] } else { rest } {
            // An entry has one term, so only commands that require the same term can share it.
            if bytes + next.bytes > MAX_BATCHED_ENTRY_BYTES
                || next.context.term != first.context.term
                || is_swap(next)
            {
                break;
            }
            (count, bytes) = (count + 1, bytes + next.bytes);
        }
        COMMANDS_PER_ENTRY.record(count as f64);
        Some(Batch { requests: &waiting[..count], bytes })
    }

    pub fn count(&self) -> usize {
        self.requests.len()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The entry's command for the region at `epoch`.
    pub fn encode(&self, epoch: Epoch) -> Bytes {
        let (mut tagged, mut now_s, mut first) = (Vec::new(), 0, 0);
        for request in self.requests {
            if let Some(tag) = tag_of(request) {
                now_s = tag.now_s.max(now_s);
                tagged.push(TaggedCommand {
                    client: tag.client,
                    sequence: tag.sequence,
                    horizon: tag.horizon.0,
                    first: position(first),
                    count: position(request.mutations.len()),
                });
            }
            first += request.mutations.len();
        }
        let mutations = self.requests.iter().flat_map(|request| &request.mutations);
        let plain = PlainWrite::encode(epoch, mutations.clone().map(Into::into), &tagged, now_s);
        plain.unwrap_or_else(|| {
            let write = Write { mutations: mutations.cloned().collect(), tagged, now_s };
            Command { epoch, body: Body::Write(write) }.encode()
        })
    }
}

/// The waiters for the entry that holds these writes.
pub(super) fn waiters(requests: impl Iterator<Item = WriteRequest>) -> Waiters {
    let mut numbers = 0..;
    let waiters = requests.map(|request| {
        let tagged = tag_of(&request).and_then(|_| numbers.next());
        Waiter { reply: request.reply, tagged, taken: request.taken }
    });
    Waiters::Write(waiters.collect())
}

/// The tag of a write. An empty write needs none, because applying it twice changes nothing.
pub(super) fn tag_of(request: &WriteRequest) -> Option<WriteTag> {
    request.context.tag.filter(|_| !request.mutations.is_empty())
}

/// Whether the request is a compare-and-swap, which must be alone in its entry.
fn is_swap(request: &WriteRequest) -> bool {
    if bug!(BatchCompareAndSwap) {
        return false;
    }
    request.mutations.iter().any(Mutation::is_swap)
}

/// Converts an index into an entry's mutations. The entry's size limit bounds their number.
fn position(of: usize) -> u32 {
    u32::try_from(of).expect("an entry has fewer than 2^32 mutations")
}

#[cfg(test)]
pub(super) mod tests {
    use esker_common::quota::Permit;
    use esker_engine::Cf;
    use esker_model::{KeyRange, LogIndex, RegionId, Term};
    use tokio::sync::oneshot;

    use super::*;
    use crate::command::{CompareAndSwap, Swap};
    use crate::message::RequestContext;

    pub fn write(mutation: Mutation, term: Option<Term>, bytes: usize) -> WriteRequest {
        let context = RequestContext { term, ..RequestContext::default() };
        let (reply, taken) = (oneshot::channel().0.into(), Permit::default());
        WriteRequest {
            region: RegionId(7),
            context,
            mutations: vec![mutation],
            bytes,
            taken,
            reply,
        }
    }

    pub fn put() -> Mutation {
        Mutation::Put { cf: Cf::Default, key: "k".into(), value: Bytes::new() }
    }

    fn swap() -> Mutation {
        Mutation::CompareAndSwap(CompareAndSwap {
            cf: Cf::Default,
            key: "k".into(),
            expected: None,
            then: Swap::Delete,
            now_s: 0,
        })
    }

    /// The number of commands in each entry.
    fn entries(requests: Vec<WriteRequest>) -> Vec<usize> {
        let mut counts = Vec::new();
        while let Some(batch) = Batch::first_of(&requests[counts.iter().sum()..]) {
            counts.push(batch.count());
        }
        counts
    }

    #[test]
    fn writes_of_one_turn_share_an_entry_unless_they_are_large_or_disagree() {
        assert_eq!(entries(vec![]), [0; 0]);
        assert_eq!(entries((0..3).map(|_| write(put(), None, 10)).collect()), [3]);
        let half = MAX_BATCHED_ENTRY_BYTES / 2;
        assert_eq!(entries((0..3).map(|_| write(put(), None, half)).collect()), [2, 1]);
        let terms = [None, Some(Term(5)), Some(Term(5)), None];
        assert_eq!(entries(terms.into_iter().map(|t| write(put(), t, 10)).collect()), [1, 2, 1]);
        let swaps = [put(), put(), swap(), put()];
        assert_eq!(entries(swaps.into_iter().map(|m| write(m, None, 10)).collect()), [2, 1, 1]);
    }

    #[test]
    fn each_waiter_has_the_number_of_the_tag_that_covers_its_mutations() {
        let request = |sequence: Option<u64>, mutations: Vec<Mutation>| {
            let mut request = WriteRequest { mutations, ..write(put(), None, 10) };
            let tag = |it| WriteTag { client: 1, sequence: it, horizon: LogIndex(0), now_s: it };
            request.context.tag = sequence.map(tag);
            request
        };
        // Test both encoders.
        for last in [put(), Mutation::DeleteRange { cf: Cf::Default, range: KeyRange::all() }] {
            let requests = vec![
                request(Some(8), vec![put(), put()]),
                request(None, vec![put()]),
                request(Some(9), vec![]),
                request(Some(5), vec![last.clone()]),
            ];
            let stored = Batch::first_of(&requests).unwrap().encode(Epoch::FIRST);
            let Body::Write(write) = Command::decode(stored).unwrap().body else { panic!() };
            let tags: Vec<_> =
                write.tagged.iter().map(|t| (t.sequence, t.first, t.count)).collect();
            assert_eq!((tags, write.now_s), (vec![(8, 0, 2), (5, 3, 1)], 8));
            assert_eq!(write.mutations, [put(), put(), put(), last]);
            let Waiters::Write(waiters) = waiters(requests.into_iter()) else { panic!() };
            let numbers: Vec<_> = waiters.iter().map(|waiter| waiter.tagged).collect();
            assert_eq!(numbers, [Some(0), None, None, Some(1)]);
        }
    }
}
