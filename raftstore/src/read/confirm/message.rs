//! The two messages of a confirmation round, and their form on the wire.

use esker_model::{PeerId, RegionId, Term, Time};
use esker_rpc::proto::esker as wire;

/// Identifies a request. Its reply repeats this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoundId {
    /// The start of the store that asks, so that a reply to an earlier start confirms nothing.
    pub start: u64,
    /// The round's number in that start.
    pub number: u64,
    /// When the request was sent, by that store's clock. It only measures the round trip.
    pub sent: Time,
}

/// A leader's claim that one of its followers has entered no later term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderClaim {
    pub region: RegionId,
    pub follower: PeerId,
    pub term: Term,
}

/// A message of a confirmation round, from one store to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfirmMessage {
    /// Asks which of the claims hold.
    Request { round: RoundId, claims: Vec<LeaderClaim> },
    /// Names the regions whose claims hold, and the epoch of the sender's support for the receiver.
    Reply { round: RoundId, support_epoch: Option<u64>, regions: Vec<RegionId> },
}

impl From<ConfirmMessage> for wire::Confirm {
    fn from(message: ConfirmMessage) -> Self {
        let empty = |RoundId { start, number, sent }| wire::Confirm {
            start,
            round: number,
            sent: sent.0,
            ..Default::default()
        };
        match message {
            ConfirmMessage::Request { round, claims } => {
                let claim = |claim: LeaderClaim| wire::LeaderClaim {
                    region_id: claim.region.0,
                    follower_id: claim.follower.0,
                    term: claim.term.0,
                };
                wire::Confirm { claims: claims.into_iter().map(claim).collect(), ..empty(round) }
            }
            ConfirmMessage::Reply { round, support_epoch, regions } => wire::Confirm {
                is_reply: true,
                support_epoch,
                region_ids: regions.into_iter().map(|region| region.0).collect(),
                ..empty(round)
            },
        }
    }
}

impl From<wire::Confirm> for ConfirmMessage {
    fn from(message: wire::Confirm) -> Self {
        let round =
            RoundId { start: message.start, number: message.round, sent: Time(message.sent) };
        if message.is_reply {
            let regions = message.region_ids.into_iter().map(RegionId).collect();
            return ConfirmMessage::Reply { round, support_epoch: message.support_epoch, regions };
        }
        let claim = |claim: wire::LeaderClaim| LeaderClaim {
            region: RegionId(claim.region_id),
            follower: PeerId(claim.follower_id),
            term: Term(claim.term),
        };
        ConfirmMessage::Request { round, claims: message.claims.into_iter().map(claim).collect() }
    }
}
