//! Membership tracking beyond the descriptor: the stores of senders that it does not name, and
//! whether any peer still contacts this one.

use std::time::Duration;

use esker_model::{Peer as PeerMeta, RegionId};
use esker_raft::{PeerId, Time};

use crate::config::QUIESCENT_REPORT_INTERVAL;
use crate::quiesce::timers::next_slot;

/// How long a learner goes without any message before it asks whether it is still a member.
const MEMBERSHIP_QUERY_DELAY: Duration = Duration::from_secs(10);

/// How late a timer may fire for a region's slot without making the region miss its next slot.
const MAX_TIMER_LAG: Duration = Duration::from_secs(1);

/// The maximum number of recorded senders. Beyond it, all are forgotten and learned again.
const MAX_SENDERS: usize = 16;

pub struct Members {
    region: RegionId,
    /// The locations of senders that the descriptor did not name, so that they can get replies. The
    /// descriptor takes precedence for a peer that it has named since. At most [`MAX_SENDERS`].
    senders: Vec<PeerMeta>,
    /// When the group last received any message.
    last_heard: Time,
    /// When this peer last asked whether it is still a member.
    asked: Time,
    /// Since when this peer has had no leader, and when it is next suspected of being stale.
    leaderless: Option<(Time, Time)>,
}

impl Members {
    pub fn new(region: RegionId, now: Time) -> Self {
        Members { region, senders: Vec::new(), last_heard: now, asked: now, leaderless: None }
    }

    /// Records a message from `sender`. `is_named` tells whether the descriptor names it.
    pub fn heard(&mut self, now: Time, sender: PeerMeta, is_named: bool) {
        if !is_named {
            self.senders.retain(|known| known.id != sender.id);
            if self.senders.len() >= MAX_SENDERS {
                self.senders.clear();
            }
            self.senders.push(sender);
        }
        self.last_heard = now;
    }

    /// Records that this peer leads, has heard from its leader, or is quiescent with it.
    pub fn on_leader_contact(&mut self) {
        self.leaderless = None;
    }

    /// Polls a peer that has no leader. Returns true if that has lasted so long that all the
    /// members it knows may have left. The intervals between such results grow, because the
    /// region's majority may simply be down.
    pub fn poll_stale(&mut self, now: Time) -> bool {
        let (since, due) = self.leaderless.get_or_insert((now, now + MEMBERSHIP_QUERY_DELAY));
        let is_due = now >= *due;
        if is_due {
            *due = now + (now - *since).min(QUIESCENT_REPORT_INTERVAL);
        }
        is_due
    }

    /// A recorded sender that the descriptor does not name.
    pub fn sender(&self, peer: PeerId) -> Option<&PeerMeta> {
        self.senders.iter().find(|known| known.id == peer)
    }

    /// When a learner or a quiescent follower next asks whether it is still a member, unless it
    /// hears from a peer first. A quiescent voter expects silence, but its leader may have woken
    /// and removed it without any message arriving. So it asks too, but rarely, and in a slot
    /// shared with other regions.
    pub fn deadline(&self, is_quiescent_voter: bool) -> Time {
        let last = self.last_heard.max(self.asked);
        if !is_quiescent_voter {
            return last + MEMBERSHIP_QUERY_DELAY;
        }
        next_slot(
            last + (QUIESCENT_REPORT_INTERVAL - MAX_TIMER_LAG),
            self.region,
            QUIESCENT_REPORT_INTERVAL,
        )
    }

    /// Whether it is time to ask. If so, records that the peer has asked.
    pub fn must_ask(&mut self, now: Time, is_quiescent_voter: bool) -> bool {
        let due = now >= self.deadline(is_quiescent_voter);
        if due {
            self.asked = now;
        }
        due
    }
}
