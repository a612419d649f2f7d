//! The entry point for other stores' messages: from a peer stream, from gRPC, or from this process.
//!
//! Each message is validated on the caller's thread, and queued for the worker of its region. A
//! worker is woken once for all messages that arrived together. A message is dropped if no correct
//! store could have sent it, or if its worker is too busy. That is safe, because Raft resends what
//! matters.

use std::io;

use esker_common::quota::Permit;
use esker_model::StoreId;
use esker_rpc::proto::esker::RaftMessage;
use esker_rpc::transport::{Frame, Record};
use prost::Message as _;

use super::StoreHandle;
use crate::config::SMALL_MESSAGE_BYTES;
use crate::envelope::{Content, Envelope};
use crate::message::Input;
use crate::router::validation::{
    Checked, Claimed, KeySpan, ValidatedMessage, ValidationError, log_refusal,
};

impl StoreHandle {
    /// Delivers a message, trusting the sender that it names.
    pub fn raft_message(&self, message: RaftMessage) {
        // A message without a sender is refused below.
        let from = message.from.map_or(0, |from| from.store_id);
        self.raft_messages_from(StoreId(from), vec![message]);
    }

    /// Delivers messages that arrived together from a known store.
    pub fn raft_messages_from(&self, from: StoreId, messages: Vec<RaftMessage>) {
        self.deliver_all(messages.into_iter().filter_map(|message| self.check(from, message)));
    }

    /// Delivers a frame from a store's peer stream.
    pub fn raft_frame(&self, from: StoreId, frame: Frame) {
        self.deliver_all(frame.filter_map(|record| self.check_record(from, record)));
    }

    /// Delivers messages from a store in this process, which need no validation.
    pub fn local_raft_messages(&self, messages: Vec<Envelope>) {
        self.deliver_all(messages.into_iter().map(|Envelope { address, content }| {
            let (content, bytes) = match content {
                Content::Gone => (Checked::Gone, 0),
                Content::Question => (Checked::Question, 0),
                Content::MergePrepared(index) => (Checked::MergePrepared(index), 0),
                Content::Checksum(sum) => (Checked::Checksum(sum), 0),
                Content::Liveness(heartbeat) => (Checked::Liveness(heartbeat), 0),
                Content::Confirm(message) => (Checked::Confirm(message), 0),
                Content::Consensus(consensus) => {
                    // Catch a message that a store in another process would refuse.
                    debug_assert_eq!(ValidatedMessage::span(&consensus).err(), None, "{address:?}");
                    let bytes = consensus.appended_bytes();
                    (Checked::Raft(consensus, KeySpan::default()), bytes)
                }
            };
            (ValidatedMessage { address, content }, bytes)
        }));
    }

    /// Logs the end of a store's peer stream. The sender reports a broken connection itself, but
    /// cannot know about corruption.
    pub(crate) fn on_stream_error(&self, from: StoreId, error: &io::Error) {
        if error.kind() == io::ErrorKind::InvalidData {
            log_refusal(self.store, from, &ValidationError::Encoding(error.to_string()));
        } else {
            tracing::debug!(store = %self.store, %from, "a store's stream has ended: {error}");
        }
    }

    /// Validates a message. Returns it with its size, or `None` if it is refused.
    fn check(&self, from: StoreId, message: RaftMessage) -> Option<(ValidatedMessage, usize)> {
        let said = StoreId(message.from.map_or(0, |from| from.store_id));
        let (sender, bytes) = (Claimed::of(&message), message.encoded_len());
        let checked = if said == from {
            ValidatedMessage::check(self.store, message)
        } else {
            Err(ValidationError::OtherSender { said, from })
        };
        Some((checked.inspect_err(|fault| log_refusal(self.store, sender, fault)).ok()?, bytes))
    }

    /// See [`StoreHandle::check`].
    fn check_record(&self, from: StoreId, record: Record) -> Option<(ValidatedMessage, usize)> {
        let refuse = |fault: &ValidationError| log_refusal(self.store, from, fault);
        match record {
            Record::Compact(record) => {
                let bytes = record.len();
                let envelope = Envelope::from_compact(from, self.store, record);
                let envelope = envelope.inspect_err(refuse).ok()?;
                let address = envelope.address;
                let checked = ValidatedMessage::of(envelope);
                let checked = checked.inspect_err(|fault| log_refusal(self.store, &address, fault));
                Some((checked.ok()?, bytes))
            }
            Record::Protobuf(record) => {
                let message = RaftMessage::decode(record)
                    .map_err(|error| ValidationError::Encoding(error.to_string()));
                self.check(from, message.inspect_err(refuse).ok()?)
            }
        }
    }

    fn deliver_all(&self, messages: impl Iterator<Item = (ValidatedMessage, usize)>) {
        // Workers beyond 64 share bits, which only costs them a needless turn.
        let bit_of = |worker: usize| 1_u64 << (worker % 64);
        let mut to_wake = 0;
        for (message, bytes) in messages {
            if let Checked::Liveness(heartbeat) = message.content {
                self.liveness.take(message.address.from.store, heartbeat);
                continue;
            }
            if let Checked::Confirm(confirm) = message.content {
                self.confirmer.take(message.address.from.store, *confirm);
                continue;
            }
            let worker = self.routing.of(message.region());
            let is_queued = self.acquire_message_permit(bytes).is_some_and(|permit| {
                let input = Input::Raft(Box::new(message), permit);
                self.raft_inboxes[worker].try_send_quietly(input).is_ok()
            });
            if is_queued {
                to_wake |= bit_of(worker);
            } else {
                metrics::counter!("esker_raft_messages_dropped_total").increment(1);
            }
        }
        for (worker, inbox) in self.raft_inboxes.iter().enumerate() {
            if to_wake & bit_of(worker) != 0 {
                inbox.wake();
            }
        }
    }

    /// Takes memory quota for a message. Small ones, such as heartbeats and votes, are bounded by
    /// the inbox alone, so that a quota filled with entries cannot cost leases.
    fn acquire_message_permit(&self, bytes: usize) -> Option<Permit> {
        if bytes <= SMALL_MESSAGE_BYTES {
            Some(Permit::default())
        } else {
            self.messages.try_acquire(bytes)
        }
    }
}
