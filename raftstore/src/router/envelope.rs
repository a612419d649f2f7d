//! Envelopes: the messages between peers or stores. Each has an address and one of a few kinds of
//! content.
//!
//! On the wire, an envelope is a `RaftMessage` or has a compact form. [`Envelope::from_wire`] and
//! [`Envelope::from_compact`] refuse messages that no correct store could have sent, as far as that
//! can be decided without the region. Entries and snapshots are validated in
//! [`crate::router::validation`].

mod compact;

use std::time::Duration;

use bytes::Bytes;
use esker_model::{Epoch, KeyRange, LogIndex, Peer, RegionId, StoreId};
use esker_raft::{Message, MessageBody, PeerId, Time};
use esker_rpc::convert::{self, end_key};
use esker_rpc::proto::esker::{self as wire, RaftMessage, raft_message};
use esker_rpc::proto::metapb;

use crate::quiesce::liveness::LivenessMessage;
use crate::read::confirm::ConfirmMessage;
use crate::router::validation_error::ValidationError;
use crate::split::size_scan::RegionChecksum;

/// One message between two peers of a region, or between two stores.
#[derive(Clone, Debug)]
pub struct Envelope {
    pub address: Address,
    pub content: Content,
}

/// The sender and receiver of a message, and the sender's epoch. The epoch lets the receiver
/// recognise a message from a time when the region had other members or another range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Address {
    pub region: RegionId,
    pub from: Peer,
    pub to: Peer,
    pub epoch: Epoch,
}

/// The content of a message.
#[derive(Clone, Debug)]
pub enum Content {
    /// A message for the receiver's Raft group.
    Consensus(Box<Consensus>),
    /// The receiver has been removed from the region, and should destroy itself.
    Gone,
    /// Asks whether the sender is still a member. It gets a response, [`Content::Gone`], only if it
    /// is not.
    Question,
    /// The sender has applied the entry that prepared the region's merge.
    MergePrepared(LogIndex),
    /// A liveness message between stores, which concerns no region: see [`Address::of_stores`].
    Liveness(LivenessMessage),
    /// A message between stores that confirms leaders for their reads.
    Confirm(Box<ConfirmMessage>),
    /// The checksum of the sender's replica, as of the entry that requested it.
    Checksum(RegionChecksum),
}

/// The version of what a [`Content::Checksum`] covers: see `consistency/checker.rs`. It keeps
/// replicas of two releases from taking each other for corrupt because they checksum different
/// things.
pub(crate) const CHECKSUM_FORMAT: u32 = 1;

/// A message of the Raft core, with the fields that the store adds to it.
#[derive(Clone, Debug)]
pub struct Consensus {
    pub message: Message,
    /// The sender's applied index, if it is the leader. A follower must show readers nothing that
    /// the leader's own lease reads might not show yet.
    pub applied: LogIndex,
    /// Set if the receiver may not exist yet, and should be created empty if the region has no peer
    /// on its store. It holds the sender's range, so that the receiving store can check whether
    /// another of its regions still overlaps it.
    pub creates: Option<KeyRange>,
    /// In a follower's reply, the follower's election timeout, if that is shorter than the longest
    /// lease. The leader's lease must not outlast it.
    pub short_timeout: Option<Duration>,
}

impl Address {
    /// The address of a message between two stores that concerns no region.
    #[must_use]
    pub fn of_stores(from: StoreId, to: StoreId) -> Address {
        let nobody = |store| Peer::voter(PeerId(0), store);
        Address { region: RegionId(0), from: nobody(from), to: nobody(to), epoch: Epoch::default() }
    }

    fn of_wire_stores(
        from: Option<metapb::Peer>,
        to: Option<metapb::Peer>,
    ) -> Result<Address, ValidationError> {
        let store = |peer: Option<metapb::Peer>, what| match peer.map_or(0, |peer| peer.store_id) {
            0 => Err(ValidationError::Missing(what)),
            id => Ok(StoreId(id)),
        };
        Ok(Address::of_stores(store(from, "sender")?, store(to, "receiver")?))
    }

    /// The address for a reply, with the replier's epoch.
    #[must_use]
    pub fn reversed(&self, epoch: Epoch) -> Address {
        Address { from: self.to, to: self.from, epoch, ..*self }
    }

    /// Checks that the sender and the receiver differ.
    fn check(&self) -> Result<(), ValidationError> {
        if self.from.id == self.to.id {
            return Err(ValidationError::Contradiction("its sender and its receiver"));
        }
        Ok(())
    }

    /// A message to this address.
    #[must_use]
    pub fn with(self, content: Content) -> RaftMessage {
        Envelope { address: self, content }.into_wire()
    }
}

impl Envelope {
    pub fn into_wire(self) -> RaftMessage {
        let Address { region, from, to, epoch } = self.address;
        let content = match self.content {
            Content::Gone => raft_message::Content::Gone(wire::Gone {}),
            Content::Question => raft_message::Content::Question(wire::MembershipQuestion {}),
            Content::MergePrepared(index) => {
                raft_message::Content::Prepared(wire::MergePrepared { index: index.0 })
            }
            Content::Checksum(sum) => raft_message::Content::Checksum(wire::ReplicaChecksum {
                format: CHECKSUM_FORMAT,
                checksum: Some(sum.into()),
            }),
            Content::Liveness(heartbeat) => raft_message::Content::Beat(match heartbeat {
                LivenessMessage::Alive { start, sent } => {
                    wire::Beat { start, sent: sent.0, ..Default::default() }
                }
                LivenessMessage::Supported { start, sent, number } => {
                    wire::Beat { start, sent: sent.0, promise: Some(number), ..Default::default() }
                }
                LivenessMessage::Missed => wire::Beat::default(),
                LivenessMessage::Full => wire::Beat { disk_full: true, ..Default::default() },
            }),
            Content::Confirm(message) => raft_message::Content::Confirm((*message).into()),
            Content::Consensus(consensus) => {
                let mut encoded = Vec::new();
                consensus.message.encode(&mut encoded);
                raft_message::Content::Consensus(wire::Consensus {
                    message: encoded.into(),
                    applied_index: consensus.applied.0,
                    creates: consensus.creates.map(|range| wire::KeyBounds {
                        start_key: range.start().clone(),
                        end_key: end_key(&range),
                    }),
                    short_timeout_ms: consensus.short_timeout.map_or(0, |timeout| {
                        u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1)
                    }),
                })
            }
        };
        RaftMessage {
            region_id: region.0,
            from: Some(from.into()),
            to: Some(to.into()),
            epoch: Some(epoch.into()),
            content: Some(content),
        }
    }

    /// # Errors
    /// If a field is missing, has an impossible value, or contradicts another.
    pub fn from_wire(message: RaftMessage) -> Result<Envelope, ValidationError> {
        if let Some(raft_message::Content::Beat(heartbeat)) = message.content {
            return Envelope::of_liveness(message.from, message.to, heartbeat);
        }
        if let Some(raft_message::Content::Confirm(confirm)) = message.content {
            let content = Content::Confirm(Box::new(confirm.into()));
            return Ok(Envelope {
                address: Address::of_wire_stores(message.from, message.to)?,
                content,
            });
        }
        let peer = |peer: Option<metapb::Peer>, what| -> Result<Peer, ValidationError> {
            Ok(peer.ok_or(ValidationError::Missing(what))?.try_into()?)
        };
        let address = Address {
            region: region_id(message.region_id)?,
            from: peer(message.from, "sender")?,
            to: peer(message.to, "receiver")?,
            epoch: convert::epoch(message.epoch)?,
        };
        address.check()?;
        let content = match message
            .content
            .ok_or(ValidationError::Missing("content that is known here"))?
        {
            raft_message::Content::Gone(_) => Content::Gone,
            raft_message::Content::Question(_) => Content::Question,
            raft_message::Content::Prepared(wire::MergePrepared { index }) => {
                match LogIndex(index) {
                    index if index <= LogIndex::MAX => Content::MergePrepared(index),
                    _ => return Err(ValidationError::Impossible { what: "index", value: index }),
                }
            }
            raft_message::Content::Beat(_) | raft_message::Content::Confirm(_) => {
                return Err(ValidationError::Contradiction("its parts"));
            }
            raft_message::Content::Checksum(sum) => Content::Checksum(checksum(sum)?),
            raft_message::Content::Consensus(consensus) => {
                Content::Consensus(Box::new(Consensus::from_wire(&address, consensus)?))
            }
        };
        Ok(Envelope { address, content })
    }
}

impl Envelope {
    fn of_liveness(
        from: Option<metapb::Peer>,
        to: Option<metapb::Peer>,
        heartbeat: wire::Beat,
    ) -> Result<Envelope, ValidationError> {
        let address = Address::of_wire_stores(from, to)?;
        let wire::Beat { start, sent, promise, disk_full } = heartbeat;
        let heartbeat = match (sent, promise) {
            _ if disk_full => LivenessMessage::Full,
            (0, _) => LivenessMessage::Missed,
            (sent, Some(number)) => LivenessMessage::Supported { start, sent: Time(sent), number },
            (sent, None) => LivenessMessage::Alive { start, sent: Time(sent) },
        };
        Ok(Envelope { address, content: Content::Liveness(heartbeat) })
    }
}

impl Consensus {
    /// The size of the entries that it carries.
    pub(crate) fn appended_bytes(&self) -> usize {
        match &self.message.body {
            MessageBody::Append { entries, .. } => entries.bytes(),
            _ => 0,
        }
    }

    fn from_wire(
        address: &Address,
        consensus: wire::Consensus,
    ) -> Result<Consensus, ValidationError> {
        let range = |bounds: wire::KeyBounds| convert::key_range(bounds.start_key, bounds.end_key);
        let creates = consensus.creates.map(range).transpose()?;
        let message = Message::decode(consensus.message)?;
        let checked = Consensus::checked(address, message, consensus.applied_index, creates)?;
        let short_timeout = Some(Duration::from_millis(consensus.short_timeout_ms.into()));
        Ok(Consensus { short_timeout: short_timeout.filter(|it| !it.is_zero()), ..checked })
    }

    /// Builds the message from the fields of either wire form, and checks that they are possible
    /// and agree with the address.
    fn checked(
        address: &Address,
        message: Message,
        applied: u64,
        creates: Option<KeyRange>,
    ) -> Result<Consensus, ValidationError> {
        let applied = LogIndex(applied);
        if applied > LogIndex::MAX {
            return Err(ValidationError::Impossible { what: "applied index", value: applied.0 });
        }
        let is_same = message.group.0 == address.region.0
            && message.from == address.from.id
            && message.to == address.to.id;
        let is_of_sender = match &message.body {
            MessageBody::Quiesce { node, .. } | MessageBody::QuiesceReply { node, .. } => {
                *node == address.from.store.0
            }
            _ => true,
        };
        if !(is_same && is_of_sender) {
            return Err(ValidationError::Contradiction("the addresses on and in it"));
        }
        Ok(Consensus { message, applied, creates, short_timeout: None })
    }
}

impl From<RegionChecksum> for wire::RegionChecksum {
    fn from(sum: RegionChecksum) -> Self {
        wire::RegionChecksum {
            applied_index: sum.applied.0,
            checksum: sum.crc32.into(),
            pairs: sum.pairs,
            bytes: sum.bytes,
        }
    }
}

fn checksum(message: wire::ReplicaChecksum) -> Result<RegionChecksum, ValidationError> {
    let impossible = |what, value| ValidationError::Impossible { what, value };
    if message.format != CHECKSUM_FORMAT {
        return Err(impossible("format of its checksum", message.format.into()));
    }
    let sum = message.checksum.ok_or(ValidationError::Missing("checksum"))?;
    let applied = LogIndex(sum.applied_index);
    if applied > LogIndex::MAX {
        return Err(impossible("applied index", applied.0));
    }
    let crc32 = u32::try_from(sum.checksum).map_err(|_| impossible("checksum", sum.checksum))?;
    Ok(RegionChecksum { applied, crc32, pairs: sum.pairs, bytes: sum.bytes })
}

fn region_id(id: u64) -> Result<RegionId, ValidationError> {
    match id {
        1..=esker_model::limits::MAX_ID => Ok(RegionId(id)),
        value => Err(ValidationError::Impossible { what: "region", value }),
    }
}

/// The encoded Raft message inside a wire message. Empty if the content is of another kind.
pub fn encoded(message: &RaftMessage) -> Bytes {
    match &message.content {
        Some(raft_message::Content::Consensus(consensus)) => consensus.message.clone(),
        _ => Bytes::new(),
    }
}
