//! Membership tracking beyond the descriptor: where unnamed senders live, and whether anybody still
//! talks to this peer.

use std::time::Duration;

use esker_model::{Peer as PeerMeta, RegionId};
use esker_raft::{PeerId, Time};

use crate::config::QUIESCENT_REPORT_INTERVAL;
use crate::quiesce::timers::next_slot;

/// How long a learner hears of nobody before it asks whether it is still a member.
const MEMBERSHIP_QUERY_DELAY: Duration = Duration::from_secs(10);

/// A thread may be so late for a region's slot, and must not miss the next one for it.
const MAX_TIMER_LAG: Duration = Duration::from_secs(1);

/// Senders that are recorded; past it all are forgotten, and learnt again.
const MAX_SENDERS: usize = 16;

pub struct Members {
    region: RegionId,
    /// Where peers live that the descriptor did not name when they sent something: replies go
    /// there. The descriptor has the last word on a peer that it names by now. At most
    /// [`MAX_SENDERS`].
    senders: Vec<PeerMeta>,
    /// When the last message for the group came, whatever it was.
    last_heard: Time,
    /// When this peer last asked whether it is still a member.
    asked: Time,
    /// Since when this peer is known to be without a leader, and when it next is suspected to be
    /// stale.
    leaderless: Option<(Time, Time)>,
}

impl Members {
    pub fn new(region: RegionId, now: Time) -> Self {
        Members { region, senders: Vec::new(), last_heard: now, asked: now, leaderless: None }
    }

    /// A message came from a peer, which the descriptor names or not.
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

    /// This peer leads, or has heard of its leader, or is quiescent with it.
    pub fn on_leader_contact(&mut self) {
        self.leaderless = None;
    }

    /// This peer is without a leader. Returns whether that has lasted so long that the members it knows may
    /// all have left. Says so ever more seldom, because it may as well be that its majority is away.
    pub fn poll_stale(&mut self, now: Time) -> bool {
        let (since, due) = self.leaderless.get_or_insert((now, now + MEMBERSHIP_QUERY_DELAY));
        let is_due = now >= *due;
        if is_due {
            *due = now + (now - *since).min(QUIESCENT_REPORT_INTERVAL);
        }
        is_due
    }

    /// A peer that the descriptor does not name.
    pub fn sender(&self, peer: PeerId) -> Option<&PeerMeta> {
        self.senders.iter().find(|known| known.id == peer)
    }

    /// When a learner, or a quiescent follower, asks next if it hears of nobody until then. A
    /// quiescent voter expects to hear of nobody. Its leader may have woken, and removed it,
    /// without a message that arrived. So it asks as well, but seldom, and together with others.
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

    /// Whether to ask now.
    pub fn must_ask(&mut self, now: Time, is_quiescent_voter: bool) -> bool {
        let due = now >= self.deadline(is_quiescent_voter);
        if due {
            self.asked = now;
        }
        due
    }
}
