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

/// Where a leader takes no data, a follower on a full disk gets what it lacks if that is no more
/// than so many entries. They take little space, and the follower may then be made the leader.
const MAX_LAG_ENTRIES: u64 = 128;

/// So does a follower of a region to which nobody writes any more: then the region can quiesce.
const QUIET_AFTER: Duration = Duration::from_secs(10);

/// A follower that lacks more is needed only when others have been away, or nothing was committed, for this long. It
/// would have to get all that it lacks first, which its disk has no space for, and they may be back sooner.
const ABSENT_AFTER: Duration = Duration::from_secs(60);
/// The same where it lacks little.
const SILENT_AFTER: Duration = Duration::from_secs(1);

/// Of a peer whose store has a slow disk: it campaigns one election timeout later than others.
const SLOW_PRIORITY: i32 = -1;

/// The leadership of one peer, and what it knows of its own and its followers' disks.
#[derive(Default)]
pub struct PeerHealth {
    /// While the worker was told last that this peer leads.
    leading: Option<LeaderGuard>,
    /// The store to which this peer has transferred its leadership, until it is known who leads.
    transferee: Option<StoreId>,
    /// The leader has asked this peer to campaign, and it is not known yet who leads.
    is_transferee: bool,
    /// What the followers had made durable that is not durable here, and since when: see
    /// [`crate::health::slow_disk`]. Only a leader knows.
    behind: Option<(LogIndex, Time)>,
    /// The last index that was durable here at the last check.
    was_durable: LogIndex,
    /// Followers on full disks that get no entries from this leader.
    paused_followers: Box<[PeerId]>,
    /// The commit index behind which entries have waited while a follower's disk was full, and since when. It outlasts
    /// terms, because those of a witness are short.
    stalled: Option<(LogIndex, Time)>,
    /// After such a stall, the entry that a follower must have before data is taken for its sake.
    required_match_index: LogIndex,
    /// When a client's write was last taken here.
    wrote_at: Time,
}

impl PeerHealth {
    /// Whether the store counts this peer among its leaders.
    pub fn is_counted_as_leader(&self) -> bool {
        self.leading.is_some()
    }

    /// Adds this peer to the store's count of leaders, or takes it out.
    pub fn count_as_leader(&mut self, leads: bool, count: &Arc<LeaderCount>) {
        self.leading = leads.then(|| LeaderGuard::begin(count, self.is_transferee));
    }

    /// The leader transfers its leadership to this peer.
    pub fn on_timeout_now(&mut self) {
        self.is_transferee = true;
    }

    /// Takes the store of the region's leader, if there is one. Returns the store that the region counts for.
    pub fn on_leader_changed(&mut self, leader: Option<StoreId>) -> Option<StoreId> {
        if leader.is_some() {
            (self.transferee, self.is_transferee) = (None, false);
        }
        // Until the region has a leader again, it counts for the transferee's store. The other workers
        // transfer their leaders meanwhile, and would all choose the same store.
        leader.or(self.transferee)
    }

    /// The followers to which replication is paused.
    pub fn paused_followers(&self) -> &[PeerId] {
        &self.paused_followers
    }

    /// A client's write was accepted.
    pub fn on_write(&mut self, now: Time) {
        self.wrote_at = now;
    }
}

impl Peer {
    /// Whether there is space for what the mutations add: on this store, and on enough others to
    /// commit it without those that are full.
    ///
    /// # Errors
    /// Which stores have none.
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

    /// Sends no entries to followers on full disks, as far as the others decide without them.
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
        // Where some of them are needed, it is those that lack least.
        followers.sort_unstable();
        let mut paused_followers = Vec::new();
        for (index, peer) in followers {
            let silence =
                if index.0 + MAX_LAG_ENTRIES < commit.0 { ABSENT_AFTER } else { SILENT_AFTER };
            paused_followers.push(peer);
            // A voter whose disk hangs still responds.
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

    /// Whether this leader takes data although the disks of these peers are full.
    fn takes_data(&self, full: &[PeerMeta]) -> bool {
        let full: Vec<PeerId> = full.iter().map(|peer| peer.id).collect();
        !full.contains(&self.me.id)
            && self.decides_without(&full, |progress| {
                progress.recently_active && progress.match_index >= self.health.required_match_index
            })
    }

    /// Whether this leader and the followers that respond are a majority without these peers.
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
            // It was here no later than on the others.
            out.disk.was_behind(Duration::ZERO);
        }
        if commit > durable {
            self.health.behind = Some((commit, now));
        }
    }

    /// Whether this peer does not lead, or transfers its leadership already.
    pub fn is_transferring(&self) -> bool {
        !self.is_leader() || self.group.transfer_target().is_some()
    }

    /// From now on this peer campaigns after the others, or no more than they.
    pub fn yield_elections(&mut self, yields: bool) {
        if self.lifecycle == Lifecycle::Serving {
            self.group.set_priority(if yields { SLOW_PRIORITY } else { 0 });
        }
    }

    /// Transfers leadership to a peer on another store: see [`crate::health::slow_disk`]. `led` is
    /// how many regions each store leads. Returns whether this peer leads, and transfers
    /// leadership.
    pub fn shed_leader(
        &mut self,
        now: Time,
        led: &mut HashMap<Option<StoreId>, StoreLeaders>,
    ) -> bool {
        self.yield_elections(true);
        // A quiescent leader may not know yet which followers are gone.
        self.group.advance_clock(now);
        if self.lifecycle != Lifecycle::Serving || !self.is_leader() {
            return false;
        }
        let successor = self.successor(led);
        // Where there is no transferee, a slow leader is better than none.
        let Ok(successor) = self.group.transfer_leader(now, successor) else { return false };
        let store = self.meta_of(successor).map(|peer| peer.store);
        if store.is_some() {
            led.entry(store).or_default().regions += 1;
        }
        self.health.transferee = store;
        self.delegate.set_leader(store);
        true
    }

    /// Names this store as the leader again after a transfer that has failed, which changes no role.
    pub(crate) fn forget_failed_transfer(&mut self) {
        if self.health.transferee.is_some() && !self.is_transferring() {
            self.health.transferee = None;
            self.delegate.set_leader(Some(self.me.store));
        }
    }

    /// Of the peers that have all that is committed, the one whose store leads least. Otherwise
    /// placement would soon move some of the regions again. A store that leads nothing comes last: it
    /// may have given way itself.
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
