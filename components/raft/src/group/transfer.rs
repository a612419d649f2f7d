//! Leadership transfer (dissertation §3.10). The leader stops accepting proposals, brings the
//! target up to date, gives up its lease, and sends the target a TimeoutNow, which makes it
//! campaign immediately.

use thiserror::Error;

use super::Group;
use super::role::{Role, Transfer};
use crate::log::LogReader;
use crate::message::MessageBody;
use crate::types::{PeerId, Time};

/// Why a leadership transfer was refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum TransferError {
    /// There is no known leader that could transfer leadership.
    #[error("peer {peer} knows no leader that could transfer leadership")]
    NoLeader {
        /// This peer.
        peer: PeerId,
    },
    /// The target is already the leader.
    #[error("peer {peer} is already the leader")]
    AlreadyLeader {
        /// The leader.
        peer: PeerId,
    },
    /// Learners, witnesses and unknown peers cannot lead.
    #[error("peer {peer} is not a voter that can lead")]
    NotElectable {
        /// The target.
        peer: PeerId,
    },
    /// Another transfer is in progress.
    #[error("leadership is being transferred to peer {target}")]
    InProgress {
        /// The target of that transfer.
        target: PeerId,
    },
    /// There is no other voter that can lead and was heard from recently.
    #[error("no other peer can lead, or none was heard from")]
    NoTarget,
}

impl<R: LogReader> Group<R> {
    /// Transfers leadership to `to`, or to the best candidate if `to` is `None`. The transfer is
    /// aborted after an election timeout. A follower forwards the request to the leader, and on a
    /// follower `None` means the follower itself. Returns the target.
    ///
    /// The lease ends with this call: see [`Group::lease_until`].
    ///
    /// # Errors
    /// See [`TransferError`].
    pub fn transfer_leader(
        &mut self,
        now: Time,
        to: Option<PeerId>,
    ) -> Result<PeerId, TransferError> {
        self.advance(now);
        let own = self.me.peer;
        let Some(leader) = self.leader() else {
            return Err(TransferError::NoLeader { peer: own });
        };
        if leader != own {
            let target = to.unwrap_or(own);
            if target == leader {
                return Err(TransferError::AlreadyLeader { peer: target });
            }
            let request = self.message(leader, MessageBody::TransferRequest { target });
            self.outbox.send(request);
            return Ok(target);
        }
        let target = match to {
            Some(target) => target,
            None => self.best_transferee(true).ok_or(TransferError::NoTarget)?,
        };
        self.begin_transfer(target)?;
        // Wake only on success. After an error the driver expects no change, and would not set a
        // timer.
        self.wake();
        Ok(target)
    }

    /// The peer that this leader is transferring leadership to.
    #[must_use]
    pub fn transfer_target(&self) -> Option<PeerId> {
        match &self.role {
            Role::Leader(leader) => leader.transfer.as_ref().map(|transfer| transfer.target),
            _ => None,
        }
    }

    fn begin_transfer(&mut self, target: PeerId) -> Result<(), TransferError> {
        if target == self.me.peer {
            return Err(TransferError::AlreadyLeader { peer: target });
        }
        let members = &self.configuration;
        if !members.voters.contains(&target) || members.is_witness(target) {
            return Err(TransferError::NotElectable { peer: target });
        }
        let deadline = self.now + self.config.election_timeout;
        let Role::Leader(leader) = &mut self.role else { return Ok(()) };
        match &leader.transfer {
            Some(transfer) if transfer.target == target => return Ok(()),
            Some(transfer) => return Err(TransferError::InProgress { target: transfer.target }),
            None => {
                leader.transfer =
                    Some(Box::new(Transfer { target, deadline, timeout_now_sent: false }))
            }
        }
        leader.replicate = true;
        self.transfer_if_caught_up();
        Ok(())
    }

    /// Sends the target a TimeoutNow, if it has the whole log.
    pub(super) fn transfer_if_caught_up(&mut self) {
        if self.is_witness() {
            self.choose_transferee();
        }
        let Role::Leader(leader) = &mut self.role else { return };
        let last = self.log.last_index();
        let Some((target, false)) =
            leader.transfer.as_ref().map(|one| (one.target, one.timeout_now_sent))
        else {
            return;
        };
        if leader.tracker(target).is_none_or(|tracker| tracker.match_index() < last) {
            return;
        }
        // From here on the promises that a lease relies on are void. They stay void, because the
        // message may be delivered long after the transfer was aborted.
        leader.lease_void = true;
        if let Some(transfer) = &mut leader.transfer {
            transfer.timeout_now_sent = true;
        }
        let message = self.message(target, MessageBody::TimeoutNow);
        self.outbox.send(message);
    }

    /// Lets a witness transfer leadership to the first voter with data that has caught up. In a
    /// joint configuration that may be one of the old voters, because perhaps no other peer has the
    /// data that the new voters need.
    fn choose_transferee(&mut self) {
        let last = self.log.last_index();
        let deadline = self.now + self.config.election_timeout;
        let transferee = self.most_up_to_date(true, |peer| self.configuration.is_voter(peer));
        let Role::Leader(leader) = &mut self.role else { return };
        let ready = |target| leader.tracker(target).is_some_and(|f| f.match_index() == last);
        if let (None, Some(target)) =
            (&leader.transfer, transferee.filter(|transferee| ready(*transferee)))
        {
            leader.transfer =
                Some(Box::new(Transfer { target, deadline, timeout_now_sent: false }));
        }
    }

    /// The most up-to-date voter among those that were heard from recently. If there is none and
    /// `alive` is false, it considers all voters.
    pub(super) fn best_transferee(&self, alive: bool) -> Option<PeerId> {
        self.most_up_to_date(alive, |peer| self.configuration.voters.contains(&peer))
    }

    fn most_up_to_date(&self, alive: bool, is_voter: impl Fn(PeerId) -> bool) -> Option<PeerId> {
        let witnesses = &self.configuration.witnesses;
        let fit = |peer| peer != self.me.peer && is_voter(peer) && !witnesses.contains(&peer);
        let known = self.progress().filter(|(peer, p)| fit(*peer) && (p.recently_active || !alive));
        known.max_by_key(|(_, p)| (p.recently_active, p.match_index)).map(|(peer, _)| peer)
    }
}
