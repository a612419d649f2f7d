//! Validation of other stores' messages, before any component of this store uses them.
//!
//! The input is bytes from the network, on the thread that received them. The output is a
//! [`ValidatedMessage`], whose ids, keys, sizes and entries are all possible, or a
//! [`ValidationError`]. A message that a correct store of this release could not have sent is
//! dropped here, and Raft treats it like any lost message. If it got further, it could produce a
//! log that no later start can read.
//!
//! Some checks need the local region: its members, its range, and how far terms and indexes may be
//! ahead. Those are in `worker/inbox.rs` and in the Raft core.

mod entries;
mod snapshot;

use std::time::Instant;

use esker_common::repeat::Repeated;
use esker_model::limits::{MAX_BOUND_BYTES, MAX_STORED_KEY_BYTES};
use esker_model::{KeyRange, Region, RegionId, StoreId};
use esker_raft::{LogIndex, MessageBody};
use esker_rpc::proto::esker::RaftMessage;
use parking_lot::Mutex;

pub use super::validation_error::ValidationError;
pub use entries::KeySpan;
pub(crate) use entries::{check_request, split_fits};
pub(crate) use snapshot::PairCheck;

use crate::envelope::{Address, Consensus, Content, Envelope};
use crate::quiesce::liveness::LivenessMessage;
use crate::read::confirm::ConfirmMessage;
use crate::split::size_scan::RegionChecksum;

/// A message from another store that has passed validation.
#[derive(Clone, Debug)]
pub struct ValidatedMessage {
    pub address: Address,
    pub content: Checked,
}

/// The content of a validated message.
#[derive(Clone, Debug)]
pub enum Checked {
    /// The receiver is no longer a member.
    Gone,
    /// Asks whether the sender is still a member.
    Question,
    /// The sender has applied the entry that prepared the region's merge.
    MergePrepared(LogIndex),
    /// A message for the peer's Raft group, with the span of the keys in its entries.
    Raft(Box<Consensus>, KeySpan),
    /// The first part of a snapshot, with the region as it is in the snapshot.
    Snapshot(Box<Consensus>, Region),
    /// A liveness message between stores.
    Liveness(LivenessMessage),
    /// A message of a confirmation round between stores.
    Confirm(Box<ConfirmMessage>),
    /// The checksum of the sender's replica.
    Checksum(RegionChecksum),
}

impl ValidatedMessage {
    pub fn region(&self) -> RegionId {
        self.address.region
    }

    /// Validates a message that arrived for `store`.
    ///
    /// # Errors
    /// If no correct store could have sent it.
    pub fn check(
        store: StoreId,
        message: RaftMessage,
    ) -> Result<ValidatedMessage, ValidationError> {
        ValidatedMessage::of(open(store, message)?)
    }

    /// Validates the content of an envelope that is addressed to this store.
    pub(crate) fn of(envelope: Envelope) -> Result<ValidatedMessage, ValidationError> {
        let Envelope { address, content } = envelope;
        let content = match content {
            Content::Gone => Checked::Gone,
            Content::Question => Checked::Question,
            Content::MergePrepared(index) => Checked::MergePrepared(index),
            Content::Liveness(heartbeat) => Checked::Liveness(heartbeat),
            Content::Confirm(message) => Checked::Confirm(message),
            Content::Checksum(sum) => Checked::Checksum(sum),
            Content::Consensus(consensus) => {
                let span = ValidatedMessage::span(&consensus)?;
                Checked::Raft(consensus, span)
            }
        };
        Ok(ValidatedMessage { address, content })
    }

    /// Validates a Raft message's entries, and returns the span of their keys.
    ///
    /// # Errors
    /// If no correct store could have sent the message.
    pub(crate) fn span(consensus: &Consensus) -> Result<KeySpan, ValidationError> {
        match &consensus.message.body {
            // A message that may be kept for a region that does not exist yet must be small.
            MessageBody::Append { entries, .. }
                if consensus.creates.is_some() && !entries.is_empty() =>
            {
                Err(ValidationError::Contradiction("its parts"))
            }
            MessageBody::Append { entries, .. } => KeySpan::of(entries),
            // A snapshot must arrive with its files, through the snapshot stream.
            MessageBody::InstallSnapshot { .. } => {
                Err(ValidationError::Missing("data for its snapshot"))
            }
            _ => Ok(KeySpan::default()),
        }
    }

    /// Validates the first part of a snapshot that arrived for `store`.
    ///
    /// # Errors
    /// See [`ValidatedMessage::check`].
    pub fn check_snapshot(
        store: StoreId,
        message: RaftMessage,
    ) -> Result<ValidatedMessage, ValidationError> {
        let Envelope { address, content } = open(store, message)?;
        let Content::Consensus(consensus) = content else {
            return Err(ValidationError::Missing("snapshot"));
        };
        let MessageBody::InstallSnapshot { meta, data } = &consensus.message.body else {
            return Err(ValidationError::Missing("snapshot"));
        };
        let (region, is_for_witness) = snapshot::check_region(data.clone(), meta)?;
        let is_same = region.id == address.region
            && region.epoch == address.epoch
            && consensus.creates.as_ref() == Some(&region.range);
        if !is_same {
            return Err(ValidationError::Contradiction(
                "the region of the snapshot and of its message",
            ));
        }
        let to = address.to;
        let me = region.peer(to.id).filter(|peer| peer.store == to.store);
        let me = me.ok_or(ValidationError::Missing("peer of this store in its region"))?;
        // A snapshot for a witness has no data, and would leave any other replica empty.
        if me.witness != is_for_witness {
            return Err(ValidationError::Contradiction("its receiver's kind and what it brings"));
        }
        if meta.term > consensus.message.term {
            return Err(ValidationError::Impossible { what: "term", value: meta.term.0 });
        }
        Ok(ValidatedMessage { address, content: Checked::Snapshot(consensus, region) })
    }
}

/// The range of the region that a snapshot's first part announces.
///
/// # Errors
/// If the message announces no range.
pub fn announced_range(message: &RaftMessage) -> Result<KeyRange, ValidationError> {
    match Envelope::from_wire(message.clone())?.content {
        Content::Consensus(consensus) => consensus.creates.ok_or(ValidationError::Missing("range")),
        Content::Gone
        | Content::Question
        | Content::MergePrepared(_)
        | Content::Liveness(_)
        | Content::Confirm(_)
        | Content::Checksum(_) => Err(ValidationError::Missing("snapshot")),
    }
}

fn open(store: StoreId, message: RaftMessage) -> Result<Envelope, ValidationError> {
    let envelope = Envelope::from_wire(message)?;
    if envelope.address.to.store != store {
        return Err(ValidationError::OtherStore(envelope.address.to.store));
    }
    Ok(envelope)
}

fn check_key(key: &[u8]) -> Result<(), ValidationError> {
    if key.len() > MAX_STORED_KEY_BYTES {
        return Err(ValidationError::TooLarge { size: key.len(), limit: MAX_STORED_KEY_BYTES });
    }
    Ok(())
}

/// Validates a range bound. It may be longer than a key, so that it can lie above all keys.
fn check_bound(bound: &[u8]) -> Result<(), ValidationError> {
    if bound.len() > MAX_BOUND_BYTES {
        return Err(ValidationError::TooLarge { size: bound.len(), limit: MAX_BOUND_BYTES });
    }
    Ok(())
}

/// The sender that a refused message claims. It is not verified, and is used only for logging.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Claimed {
    region: u64,
    store: u64,
    peer: u64,
}

impl Claimed {
    /// The sender that an unvalidated message names.
    pub fn of(message: &RaftMessage) -> Claimed {
        let (peer, store) = message.from.map_or((0, 0), |from| (from.id, from.store_id));
        Claimed { region: message.region_id, store, peer }
    }
}

impl From<StoreId> for Claimed {
    fn from(store: StoreId) -> Claimed {
        Claimed { store: store.0, ..Claimed::default() }
    }
}

impl From<&Address> for Claimed {
    fn from(address: &Address) -> Claimed {
        let Address { region, from, .. } = address;
        Claimed { region: region.0, store: from.store.0, peer: from.id.0 }
    }
}

/// Logs a refused message. The logging is rate-limited, however many are refused.
pub(crate) fn log_refusal(store: StoreId, from: impl Into<Claimed>, fault: &ValidationError) {
    static REFUSALS: Mutex<Repeated<Instant>> = Mutex::new(Repeated::new());
    metrics::counter!("esker_raft_messages_refused_total").increment(1);
    let times = REFUSALS.lock().failed(Instant::now());
    if let Some(times) = times {
        let Claimed { region, store: from_store, peer: from_peer } = from.into();
        tracing::warn!(
            %store, region, from_store, from_peer, times, "refused a Raft message: {fault}"
        );
    }
}

#[cfg(test)]
mod tests;
