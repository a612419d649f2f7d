//! The bounded queue of messages that wait for the connection to one store.

use std::sync::Arc;

use esker_common::quota::{Permit, Quota};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::Notify;

use crate::proto::esker::RaftMessage;

/// Messages that may wait for one store.
pub const MAX_QUEUED_MESSAGES: usize = 16 * 1024;

/// Bytes that may wait for one store. An empty queue takes a message of any size, because such a
/// message could never be sent otherwise.
pub const MAX_QUEUED_BYTES: usize = 64 << 20;

/// The queue to a store is full. The message was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the queue to store {store} is full: {messages} messages, {bytes} bytes")]
pub struct Full {
    pub store: u64,
    pub messages: usize,
    pub bytes: usize,
}

/// The messages of one call that were dropped, and how much waited when the last one was.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Overflow {
    pub dropped: usize,
    pub messages: usize,
    pub bytes: usize,
}

impl Overflow {
    /// Counts one more dropped message.
    pub(crate) fn after(earlier: Result<(), Overflow>, messages: usize, bytes: usize) -> Self {
        Overflow { dropped: earlier.err().map_or(0, |it| it.dropped) + 1, messages, bytes }
    }
}

/// Whether a message of `size` fits into a queue that holds `messages` and `bytes`. It counts for at
/// most half of the `limit`, so that a few heartbeats do not keep the largest entry out of a small
/// queue.
pub(crate) fn has_capacity(messages: usize, bytes: usize, size: usize, limit: usize) -> bool {
    messages == 0 || (messages < MAX_QUEUED_MESSAGES && bytes + size.min(limit / 2) <= limit)
}

/// Filled from any thread, drained by one task.
#[derive(Default)]
pub(super) struct Queue {
    waiting: Mutex<Waiting>,
    /// Keeps one permit, so that a push between a check and a wait is not missed.
    pushed: Notify,
    /// The store has opened a stream to this one. Keeps one permit, too.
    pub(super) store_connected: Notify,
}

#[derive(Default)]
struct Waiting {
    messages: Vec<RaftMessage>,
    /// Holds the bytes of the messages.
    permit: Permit,
    /// No more messages will come, because the transport is gone.
    closed: bool,
}

impl Queue {
    /// A queue whose bytes count in `total`.
    pub(super) fn counted_in(total: &Arc<Quota>) -> Queue {
        let waiting = Waiting { permit: total.force_acquire(0), ..Waiting::default() };
        Queue { waiting: Mutex::new(waiting), ..Queue::default() }
    }

    /// Takes the messages that fit, in their order.
    pub(super) fn push(&self, messages: Vec<RaftMessage>, limit: usize) -> Result<(), Overflow> {
        // Compute the sizes before locking, because that visits every field.
        let sizes: Vec<usize> = messages.iter().map(Message::encoded_len).collect();
        let mut outcome = Ok(());
        {
            let mut waiting = self.waiting.lock();
            let mut bytes = waiting.permit.bytes();
            for (size, message) in sizes.into_iter().zip(messages) {
                if has_capacity(waiting.messages.len(), bytes, size, limit) {
                    bytes += size;
                    waiting.messages.push(message);
                } else {
                    outcome = Err(Overflow::after(outcome, waiting.messages.len(), bytes));
                }
            }
            waiting.permit.resize(bytes);
        }
        self.pushed.notify_one();
        outcome
    }

    /// Waits until there is something to send. Returns `false` once the queue is closed.
    pub(super) async fn ready(&self) -> bool {
        loop {
            {
                let waiting = self.waiting.lock();
                if waiting.closed {
                    return false;
                }
                if !waiting.messages.is_empty() {
                    return true;
                }
            }
            self.pushed.notified().await;
        }
    }

    /// Takes out all messages that wait.
    pub(super) fn drain(&self) -> impl ExactSizeIterator<Item = RaftMessage> + use<> {
        let mut waiting = self.waiting.lock();
        waiting.permit.resize(0);
        std::mem::take(&mut waiting.messages).into_iter()
    }

    /// Completes when the queue is closed.
    pub(super) async fn closed(&self) {
        while !self.is_closed() {
            self.pushed.notified().await;
        }
    }

    pub(super) fn close(&self) {
        self.waiting.lock().closed = true;
        self.pushed.notify_one();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.waiting.lock().closed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::esker::{Consensus, raft_message};

    fn message(region_id: u64, size: usize) -> RaftMessage {
        let consensus = Consensus { message: vec![0; size].into(), ..Default::default() };
        let content = Some(raft_message::Content::Consensus(consensus));
        RaftMessage { region_id, content, ..Default::default() }
    }

    #[test]
    fn a_queue_takes_messages_up_to_its_count_and_says_that_it_is_full() {
        let queue = Queue::default();
        let regions = 1..=MAX_QUEUED_MESSAGES as u64 + 2;
        let pushed =
            queue.push(regions.map(|region| message(region, 0)).collect(), MAX_QUEUED_BYTES);
        let full = pushed.expect_err("two are beyond the bound");
        assert_eq!((full.dropped, full.messages), (2, MAX_QUEUED_MESSAGES));
    }

    #[test]
    fn a_queue_takes_messages_up_to_its_bytes_but_always_one() {
        let queue = Queue::default();
        queue
            .push(vec![message(1, MAX_QUEUED_BYTES * 2)], MAX_QUEUED_BYTES)
            .expect("an empty queue takes anything");
        assert!(queue.push(vec![message(2, 1)], MAX_QUEUED_BYTES).is_err());
        assert_eq!(queue.drain().len(), 1);
        queue.push(vec![message(2, 1)], MAX_QUEUED_BYTES).expect("it is empty again");
    }

    #[test]
    fn slow_stores_share_one_quota_and_leave_some_of_it_to_others() {
        const LIMIT: usize = 1 << 20;
        let total = Quota::new(usize::MAX);
        let push =
            |queue: &Queue| queue.push(vec![message(1, 1_000)], LIMIT - total.used()).is_ok();
        let queues: Vec<Queue> = (0..5).map(|_| Queue::counted_in(&total)).collect();
        for queue in &queues {
            assert!(std::iter::repeat_with(|| push(queue)).take_while(|fits| *fits).count() > 10);
        }
        assert!(total.used() < LIMIT);
        drop(queues);
        assert_eq!(total.used(), 0);
    }
}
