//! Repeated notices to replicas that were removed from their regions.
//!
//! A quiescent follower does not campaign while its leader's store sends store-liveness heartbeats.
//! If a network outage is shorter than an election timeout and the follower is removed during it,
//! the follower loses the leader's only notice and stays quiescent. It would keep its data until
//! its next membership question, minutes later.
//!
//! So every replica that applies a removal repeats the notice, one election timeout apart. The worker keeps the
//! notices, because the replica may lose its leadership or leave in between. A longer outage ends the follower's
//! quiescence: it campaigns, and the voters tell it. But a follower that was paused together with its clock notices
//! no outage of any length, so the notices for a silent store wait until it responds again, for
//! [`MAX_REMOVAL_NOTICE_WAIT`] at most.

use std::collections::VecDeque;
use std::time::Duration;

use esker_model::{Peer as PeerMeta, Region};
use esker_raft::Time;

use crate::config::{MAX_REMOVAL_NOTICE_WAIT, MAX_REMOVAL_NOTICES, REMOVAL_NOTICE_REPEATS};
use crate::envelope::{Address, Content, Envelope};
use crate::quiesce::liveness::StoreLiveness;

struct RemovalNotice {
    due: Time,
    address: Address,
    repeats_left: u8,
    expires_at: Time,
}

pub(crate) struct RemovalNotices {
    interval: Duration,
    /// Ordered by due time. At most [`MAX_REMOVAL_NOTICES`].
    queue: VecDeque<RemovalNotice>,
}

impl RemovalNotices {
    pub fn new(interval: Duration) -> Self {
        RemovalNotices { interval, queue: VecDeque::new() }
    }

    /// Schedules notices from the replica `from` to the other members of `before` that `after` lacks.
    pub fn schedule(&mut self, now: Time, from: PeerMeta, before: &Region, after: &Region) {
        let is_removed = |peer: &&PeerMeta| peer.id != from.id && after.peer(peer.id).is_none();
        let free = MAX_REMOVAL_NOTICES - self.queue.len();
        for &to in before.peers.iter().filter(is_removed).take(free) {
            self.queue.push_back(RemovalNotice {
                due: now + self.interval,
                address: Address { region: after.id, from, to, epoch: after.epoch },
                repeats_left: REMOVAL_NOTICE_REPEATS,
                expires_at: now + MAX_REMOVAL_NOTICE_WAIT,
            });
        }
    }

    pub fn deadline(&self) -> Option<Time> {
        self.queue.front().map(|notice| notice.due)
    }

    /// Appends the notices that are due to `messages`.
    pub fn send_due(&mut self, now: Time, liveness: &StoreLiveness, messages: &mut Vec<Envelope>) {
        while self.deadline().is_some_and(|due| due <= now)
            && let Some(mut notice) = self.queue.pop_front()
        {
            if !liveness.is_silent(now, notice.address.to.store) {
                messages.push(Envelope { address: notice.address, content: Content::Gone });
                notice.repeats_left -= 1;
            }
            if notice.repeats_left > 0 && now < notice.expires_at {
                self.queue.push_back(RemovalNotice { due: now + self.interval, ..notice });
            }
        }
    }
}
