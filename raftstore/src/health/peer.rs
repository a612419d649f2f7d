//! A peer's side of store health. A leader compares its disk with its followers', transfers
//! leadership off a slow store, and refuses data or pauses replication while disks are full: see
//! [`super::slow_disk`] and [`super::disk_full`].

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use esker_model::{Peer as PeerMeta, StoreId};
use esker_mutants::bug;
use esker_raft::quorum::{self, Tally};
use esker_raft::{LogIndex, PeerId, Progress, Time};

use super::leader_count::{LeaderCount, LeaderGuard};
use crate::command::Mutation;
use crate::error::RequestError;
use crate::health::disk_full::DiskFullTracker;
use crate::peer::{Lifecycle, Outputs, Peer};
use crate::read::StoreLeaders;

/// While a leader refuses new data, a follower on a full disk still gets its missing entries if
/// there are at most this many. They take little space, and the follower can then become the
/// leader.
const MAX_LAG_ENTRIES: u64 = 128;

/// After this long without a write, a follower on a full disk also gets a small backlog, so that
/// the region can quiesce.
const QUIET_AFTER: Duration = Duration::from_secs(10);

/// Replication to a follower that has a full disk and a large backlog resumes only after the other
/// followers have been silent, or nothing has been committed, for this long. Its disk has no space
/// for the backlog, and the others may return sooner.
const ABSENT_AFTER: Duration = Duration::from_secs(60);
/// Replication to a follower that has a full disk and a small backlog resumes after the other
/// followers have been silent, or nothing has been committed, for this long.
const SILENT_AFTER: Duration = Duration::from_secs(1);

/// The election priority of a peer on a slow disk. It campaigns one election timeout later than the
/// others.
const SLOW_PRIORITY: i32 = -1;

/// One peer's leadership status, and its knowledge of its own and its followers' disks.
#[derive(Default)]
pub struct PeerHealth {
    /// Present while the worker counts this peer as a leader.
    leading: Option<LeaderGuard>,
    /// The store to which this peer is transferring leadership, until the new leader is known.
    transferee: Option<StoreId>,
    /// Whether the leader has asked this peer to campaign, and the new leader is not yet known.
    is_transferee: bool,
    /// An index that is committed but not yet durable here, and when that was first seen: see
    /// [`crate::health::slow_disk`]. Only a leader tracks this.
    behind: Option<(LogIndex, Time)>,
    /// The last locally durable index at the previous check.
    was_durable: LogIndex,
    /// The followers on full disks to which this leader sends no entries.
    paused_followers: Box<[PeerId]>,
    /// The commit index, and since when uncommitted entries have been waiting behind it while a
    /// follower's disk was full. It is kept across terms, because a witness leads only briefly.
    stalled: Option<(LogIndex, Time)>,
    /// After such a stall, a follower counts towards the majority that accepts new data only once
    /// it has this entry.
    required_match_index: LogIndex,
    /// When this peer last accepted a client's write.
    wrote_at: Time,
}

impl PeerHealth {
    /// Whether the store counts this peer among its leaders.
    pub fn is_counted_as_leader(&self) -> bool {
        self.leading.is_some()
    }

    /// Adds this peer to the store's count of leaders, or removes it.
    pub fn count_as_leader(&mut self, leads: bool, count: &Arc<LeaderCount>) {
        self.leading = leads.then(|| LeaderGuard::begin(count, self.is_transferee));
    }

    /// Records that the leader is transferring leadership to this peer.
    pub fn on_timeout_now(&mut self) {
        self.is_transferee = true;
    }

    /// Records the store of the region's new leader, if there is one. Returns the store to which
    /// the region's leadership is attributed.
    pub fn on_leader_changed(&mut self, leader: Option<StoreId>) -> Option<StoreId> {
        if leader.is_some() {
            (self.transferee, self.is_transferee) = (None, false);
        }
        // Until the region has a leader again, attribute it to the transferee's store. Otherwise
        // the other workers, which shed their leaders at the same time, would all choose the same
        // store.
        leader.or(self.transferee)
    }

    /// The followers to which replication is paused.
    pub fn paused_followers(&self) -> &[PeerId] {
        &self.paused_followers
    }

    /// Records that a client's write was accepted.
    pub fn on_write(&mut self, now: Time) {
        self.wrote_at = now;
    }
}

impl Peer {
    /// Checks that there is space for the data that the mutations add: on this store, and on a
    /// majority that excludes the full stores.
    ///
    /// # Errors
    /// `DiskFull`, with the stores that have no space.
    pub(crate) fn check_disk_space(
        &self,
        now: Time,
        space: &DiskFullTracker,
        mutations: &[Mutation],
    ) -> Result<(), RequestError> {
        let full = self.on_full_disks(now, space);
        let adds_data = !full.is_empty() && mutations.iter().any(Mutation::adds_data);
        bug!(RefuseDeletesOnFullDisk, adds_data = !full.is_empty() && !mutations.is_empty());
        bug!(AcceptDataOnFullDisk, adds_data = false);
        if !adds_data {
            return Ok(());
        }
        if self.takes_data(&full) {
            return Ok(());
        }
        let stores = full.iter().map(|peer| peer.store).collect();
        Err(RequestError::DiskFull { region: self.id, stores })
    }

    /// Pauses replication to followers on full disks, as far as the other replicas form a quorum
    /// without them.
    pub(crate) fn pause_full_followers(&mut self, now: Time, space: &DiskFullTracker) {
        let full = if self.is_leader() && space.is_any_other_full(now) {
            self.on_full_disks(now, space)
        } else {
            Vec::new()
        };
        if full.is_empty() && self.health.paused_followers.is_empty() {
            return;
        }
        let (takes_data, commit) = (self.takes_data(&full), self.group.commit_index());
        if takes_data {
            self.health.required_match_index = LogIndex(0);
        }
        let stalled = self.health.stalled.filter(|(index, _)| *index == commit);
        let stalled_since = stalled.map_or(now, |(_, since)| since);
        self.health.stalled = (self.group.last_index() > commit).then_some((commit, stalled_since));
        let takes_data = takes_data && now - self.health.wrote_at < QUIET_AFTER;
        let lacks_much = |progress: &Progress| progress.match_index.0 + MAX_LAG_ENTRIES < commit.0;
        let mut followers: Vec<(LogIndex, PeerId)> = self
            .group
            .progress()
            .filter(|(peer, _)| *peer != self.me.id && full.iter().any(|other| other.id == *peer))
            .filter(|(_, progress)| takes_data || lacks_much(progress))
            .map(|(peer, progress)| (progress.match_index, peer))
            .collect();
        // Pause the most lagging followers first. If the quorum needs some of them, it keeps those
        // that lag least.
        followers.sort_unstable();
        let mut paused_followers = Vec::new();
        for (index, peer) in followers {
            let silence =
                if index.0 + MAX_LAG_ENTRIES < commit.0 { ABSENT_AFTER } else { SILENT_AFTER };
            paused_followers.push(peer);
            // Check for a stalled commit index too, because a voter whose disk hangs still
            // responds.
            let is_stalled = now - stalled_since >= silence;
            if is_stalled {
                self.health.required_match_index = commit.next();
            }
            let responds = |progress: &Progress| now - progress.last_ack < silence;
            if is_stalled || !self.decides_without(&paused_followers, responds) {
                paused_followers.pop();
            }
        }
        self.group.pause_replication(&paused_followers);
        if bug!(ReplicateToFullDisk) {
            self.group.pause_replication(&[]);
        }
        self.health.paused_followers = paused_followers.into();
    }

    /// The region's peers whose stores have a full disk.
    fn on_full_disks(&self, now: Time, space: &DiskFullTracker) -> Vec<PeerMeta> {
        if !space.is_full() && !space.is_any_other_full(now) {
            return Vec::new();
        }
        let is_full = |peer: &&PeerMeta| {
            if peer.store == self.me.store {
                space.is_full()
            } else {
                space.is_other_full(peer.store, now)
            }
        };
        self.descriptor.peers.iter().filter(is_full).copied().collect()
    }

    /// Whether this leader accepts new data, although the disks of these peers are full.
    fn takes_data(&self, full: &[PeerMeta]) -> bool {
        let full: Vec<PeerId> = full.iter().map(|peer| peer.id).collect();
        !full.contains(&self.me.id)
            && self.decides_without(&full, |progress| {
                progress.recently_active && progress.match_index >= self.health.required_match_index
            })
    }

    /// Whether this leader and its responsive followers form a quorum without the peers in
    /// `left_out`.
    fn decides_without(&self, left_out: &[PeerId], responds: impl Fn(&Progress) -> bool) -> bool {
        let responds = |peer: PeerId| {
            let mut all = self.group.progress();
            peer == self.me.id || all.any(|(other, progress)| other == peer && responds(&progress))
        };
        let takes_part = |peer: PeerId| Some(responds(peer) && !left_out.contains(&peer));
        quorum::tally(self.group.configuration(), takes_part) == Tally::Won
    }

    /// Compares the disk of this leader with those of its followers.
    pub(crate) fn watch_disk(&mut self, now: Time, out: &mut Outputs) {
        if !self.is_leader() {
            self.health.behind = None;
            return;
        }
        let (commit, durable) = (self.group.commit_index(), self.group.persisted_index());
        let was_durable = std::mem::replace(&mut self.health.was_durable, durable);
        if let Some((index, since)) = self.health.behind {
            if durable < index {
                out.disk.waits_for(now - since);
                return;
            }
            out.disk.was_behind(now - since);
            self.health.behind = None;
        } else if durable > was_durable {
            // The entries became durable here no later than on the followers.
            out.disk.was_behind(Duration::ZERO);
        }
        if commit > durable {
            self.health.behind = Some((commit, now));
        }
    }

    /// Whether this peer has no leadership left to shed: it does not lead, or is already
    /// transferring.
    pub fn is_transferring(&self) -> bool {
        !self.is_leader() || self.group.transfer_target().is_some()
    }

    /// Lowers this peer's election priority, so that it campaigns after the others, or restores it.
    pub fn yield_elections(&mut self, yields: bool) {
        if self.lifecycle == Lifecycle::Serving {
            self.group.set_priority(if yields { SLOW_PRIORITY } else { 0 });
        }
    }

    /// Transfers leadership to a peer on another store: see [`crate::health::slow_disk`]. `led` is
    /// the number of regions that each store leads. Returns whether a transfer was started.
    pub fn shed_leader(
        &mut self,
        now: Time,
        led: &mut HashMap<Option<StoreId>, StoreLeaders>,
    ) -> bool {
        self.yield_elections(true);
        // Advance the clock first, because a quiescent leader may not have noticed yet which
        // followers are gone.
        self.group.advance_clock(now);
        if self.lifecycle != Lifecycle::Serving || !self.is_leader() {
            return false;
        }
        let successor = self.successor(led);
        // Without a transferee, keep leading: a slow leader is better than none.
        let Ok(successor) = self.group.transfer_leader(now, successor) else { return false };
        let store = self.meta_of(successor).map(|peer| peer.store);
        if store.is_some() {
            led.entry(store).or_default().regions += 1;
        }
        self.health.transferee = store;
        self.delegate.set_leader(store);
        true
    }

    /// Advertises this store as the leader again after a failed transfer. The failure changes no
    /// role, so nothing else would do that.
    pub(crate) fn forget_failed_transfer(&mut self) {
        if self.health.transferee.is_some() && !self.is_transferring() {
            self.health.transferee = None;
            self.delegate.set_leader(Some(self.me.store));
        }
    }

    /// The voter whose store leads the fewest regions, among those that have all committed entries.
    /// With any other choice, placement would soon move some of the leaders again. A store that
    /// leads nothing comes last, because it may be shedding leaders itself.
    fn successor(&self, led: &HashMap<Option<StoreId>, StoreLeaders>) -> Option<PeerId> {
        let (members, commit) = (self.group.configuration(), self.group.commit_index());
        let followers = self.group.progress().filter(|(peer, progress)| {
            *peer != self.me.id
                && members.voters.contains(peer)
                && !members.is_witness(*peer)
                && progress.recently_active
                && progress.match_index >= commit
        });
        let stores = followers.filter_map(|(peer, _)| Some((peer, self.meta_of(peer)?.store)));
        let least = stores.min_by_key(|(_, store)| {
            let led = led.get(&Some(*store)).copied().unwrap_or_default();
            (!led.leads, led.regions)
        });
        least.map(|(peer, _)| peer)
    }
}
