//! The compact form of an envelope on a peer stream, for the Raft messages of existing peers.
//!
//! | part | bytes |
//! |---|---|
//! | the kinds of the sender (low half) and the receiver: the role, and 8 for a witness | 1 |
//! | the epoch's `conf_ver` and `version`, and the applied index | a varint each |
//! | the Raft message, which names the region and both peers | the remainder |
//!
//! The stream names the stores. Every other envelope travels as protobuf.

use bytes::{Buf, Bytes};
use esker_model::{Peer, StoreId};
use esker_raft::{DecodeError, Message, PeerId};
use esker_rpc::proto::esker::RaftMessage;
use esker_rpc::proto::metapb;
use esker_rpc::transport::Outgoing;
use prost::encoding::{decode_varint, encode_varint};

use super::{Address, Consensus, Content, Envelope, region_id};
use crate::router::validation::ValidationError;

const WITNESS: u8 = 8;

fn kind_of(peer: Peer) -> u8 {
    metapb::PeerRole::from(peer.role) as u8 | if peer.witness { WITNESS } else { 0 }
}

fn peer_of(id: PeerId, store: StoreId, kind: u8) -> Result<Peer, ValidationError> {
    let (role, is_witness) = (i32::from(kind & (WITNESS - 1)), kind & WITNESS != 0);
    Ok(metapb::Peer { id: id.0, store_id: store.0, role, is_witness }.try_into()?)
}

impl Outgoing for Envelope {
    fn region(&self) -> u64 {
        self.address.region.0
    }

    fn payload_bytes(&self) -> usize {
        match &self.content {
            Content::Consensus(consensus) => consensus.appended_bytes(),
            _ => 0,
        }
    }

    fn encode_compact(&self, out: &mut Vec<u8>) -> bool {
        let Content::Consensus(consensus) = &self.content else { return false };
        let Consensus { message, applied, creates: None, short_timeout: None } = &**consensus
        else {
            return false;
        };
        let Address { region, from, to, epoch } = self.address;
        debug_assert_eq!((message.group.0, message.from, message.to), (region.0, from.id, to.id));
        out.push(kind_of(from) | (kind_of(to) << 4));
        for number in [epoch.conf_ver, epoch.version, applied.0] {
            encode_varint(number, out);
        }
        message.encode(out);
        true
    }

    fn into_message(self) -> RaftMessage {
        self.into_wire()
    }
}

impl Envelope {
    /// Decodes the compact form, which arrived on a stream between these stores.
    ///
    /// # Errors
    /// See [`Envelope::from_wire`].
    pub fn from_compact(
        from: StoreId,
        to: StoreId,
        mut bytes: Bytes,
    ) -> Result<Envelope, ValidationError> {
        let kinds = bytes.try_get_u8().map_err(|_| DecodeError::Truncated)?;
        let mut number = || decode_varint(&mut bytes).map_err(|_| DecodeError::Truncated);
        let (conf_ver, version, applied) = (number()?, number()?, number()?);
        let message = Message::decode(bytes)?;
        let address = Address {
            region: region_id(message.group.0)?,
            from: peer_of(message.from, from, kinds)?,
            to: peer_of(message.to, to, kinds >> 4)?,
            epoch: metapb::RegionEpoch { conf_ver, version }.try_into()?,
        };
        address.check()?;
        let consensus = Consensus::checked(&address, message, applied, None)?;
        Ok(Envelope { address, content: Content::Consensus(Box::new(consensus)) })
    }
}

#[cfg(test)]
mod tests {
    use esker_model::{Epoch, KeyRange, RegionId, Role};
    use esker_raft::{
        AppendOutcome, Entry, GroupId, LogIndex, MessageBody, Payload, Stamp, Term, Time,
    };
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    const FROM: StoreId = StoreId(4);
    const TO: StoreId = StoreId(5);
    const STAMP: Stamp = Stamp { round: 70_000, sent: Time(86_400_000_000_000) };

    fn envelope(body: MessageBody) -> Envelope {
        let (from, to) = (PeerId(1_001), PeerId(1_002));
        let address = Address {
            region: RegionId(1_000),
            from: Peer::voter(from, FROM),
            to: Peer::voter(to, TO),
            epoch: Epoch { conf_ver: 5, version: 300 },
        };
        let message = Message { group: GroupId(1_000), from, to, term: Term(7), body };
        let consensus =
            Consensus { message, applied: LogIndex(999_999), creates: None, short_timeout: None };
        Envelope { address, content: Content::Consensus(Box::new(consensus)) }
    }

    fn append() -> Envelope {
        let payload = Payload::Command(Bytes::from_static(b"a command"));
        let entries = vec![Entry { term: Term(7), index: LogIndex(10), payload }].into();
        let (prev_index, prev_term, commit) = (LogIndex(9), Term(7), LogIndex(8));
        envelope(MessageBody::Append { prev_index, prev_term, entries, commit, stamp: STAMP })
    }

    fn compact(envelope: &Envelope) -> Vec<u8> {
        let mut bytes = Vec::new();
        assert!(envelope.encode_compact(&mut bytes));
        bytes
    }

    #[test]
    fn the_compact_form_keeps_everything_that_protobuf_keeps() {
        let roles = [Role::Voter, Role::Learner, Role::IncomingVoter, Role::DemotingVoter];
        for (role, witness) in roles.into_iter().flat_map(|role| [(role, false), (role, true)]) {
            let (mut one, mut other) = (append(), append());
            one.address.from = Peer { role, witness, ..one.address.from };
            other.address.to = Peer { role, witness, ..other.address.to };
            for sent in [one, other] {
                let read = Envelope::from_compact(FROM, TO, compact(&sent).into());
                assert_eq!(read.expect("it is valid").into_wire(), sent.into_wire());
            }
        }
    }

    #[test]
    fn an_acknowledgement_takes_at_most_32_bytes() {
        let outcome = AppendOutcome::Accepted { match_index: LogIndex(1_000_000) };
        let bytes = compact(&envelope(MessageBody::AppendReply { outcome, stamp: STAMP }));
        assert!(bytes.len() <= 32, "{} bytes", bytes.len());
    }

    #[test]
    fn a_message_that_creates_a_peer_has_no_compact_form() {
        let (mut first, mut bytes) = (append(), Vec::new());
        if let Content::Consensus(consensus) = &mut first.content {
            consensus.creates = KeyRange::new(Bytes::new(), None).ok();
        }
        assert!(!first.encode_compact(&mut bytes) && bytes.is_empty());
    }

    #[test]
    fn a_changed_record_is_refused_unless_protobuf_would_accept_the_same_message() {
        let whole = compact(&append());
        for length in 0..whole.len() {
            let prefix = Bytes::copy_from_slice(&whole[..length]);
            assert!(Envelope::from_compact(FROM, TO, prefix).is_err(), "{length} bytes");
        }
        let (mut random, mut refused) = (ChaCha8Rng::seed_from_u64(1), 0);
        for _ in 0..20_000 {
            let mut bytes = whole.clone();
            for _ in 0..random.random_range(1..4) {
                bytes[random.random_range(0..whole.len())] = random.random();
            }
            match Envelope::from_compact(FROM, TO, bytes.clone().into()) {
                Ok(read) => assert!(Envelope::from_wire(read.into_wire()).is_ok(), "{bytes:?}"),
                Err(_) => refused += 1,
            }
        }
        assert!((1_000..19_000).contains(&refused), "{refused} were refused");
    }
}
