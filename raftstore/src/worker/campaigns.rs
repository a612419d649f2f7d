//! Admission of campaigns: a worker limits how many of its regions run an election at a time.
//!
//! After a restart of all stores, or the loss of one, thousands of regions need a leader at once.
//! If all campaigned together, the replies to the winners would be queued for longer than an
//! election timeout. The winners would step down, and the elections would repeat. How many
//! campaigns the stores can handle depends on their processors, so the [`Window`] adapts to the
//! round-trip time of recent campaigns, like delay-based congestion control. A campaign counts
//! until its region is quiescent, because it causes messages until then. A region with a waiting
//! client goes first.
//!
//! When a store returns, just as many quiescent leaders must wake to catch it up. They pass through
//! the same window, and count as campaigns here.
//!
//! Waiting delays a peer's timers and nothing else, so it is safe. The peer still votes, follows a
//! leader, and wakes for a request.

use std::collections::VecDeque;
use std::time::Duration;

use esker_model::{RegionId, StoreId};
use esker_raft::{LogIndex, RoleKind, Time};

use super::Worker;
use crate::config::{ELECTION_STEP_INTERVAL, StoreConfig};
use crate::peer::Peer;
use crate::quiesce::liveness::StoreLiveness;
use crate::store::id_hash::IdMap;

/// The window of a worker that has no recent measurement.
pub const INITIAL_CAMPAIGN_WINDOW: usize = 64;
/// The smallest window, so that elections continue however slow the replies are.
const MIN_CAMPAIGN_WINDOW: usize = 16;
/// The largest window. This many campaigns saturate even a fast store.
const MAX_CAMPAIGN_WINDOW: usize = 1_024;
/// How many regions without a live majority a worker lets campaign per election timeout. They
/// cannot win, but campaigning is how a removed replica learns of its removal.
pub const MAX_MINORITY_CAMPAIGNS: usize = 256;
/// The window grows while a round trip takes less than the election timeout divided by this.
const ROUND_TRIPS_PER_TIMEOUT: u32 = 5;
/// The round trips in a lost campaign: the replica loses its pre-vote, and after a heartbeat
/// interval is probed, caught up and asked to quiesce.
const ROUND_TRIPS_PER_LOSS: u32 = 4;
/// A campaign leaves the window after this many election timeouts, so that it cannot block others
/// forever.
const MAX_CAMPAIGN_TIMEOUTS: u32 = 2;

/// The campaigns of one worker. Each collection holds a region at most once.
#[derive(Default)]
pub(crate) struct Campaigns {
    /// Regions that wait to campaign, earliest first. Their timers may be unset, and some may have
    /// found a leader since.
    waiting: RegionQueue,
    /// The waiting regions that a client has sent a request to.
    requested: RegionQueue,
    /// Regions that lacked a live majority when their turn came. They rejoin `waiting` at
    /// `refill_at`.
    in_minority: RegionQueue,
    /// How many regions without a live majority may still campaign before `refill_at`.
    minority_budget: usize,
    refill_at: Time,
    /// Admitted campaigns. Some may already have finished.
    in_flight: IdMap<RegionId, Campaign>,
    /// When to look next for finished campaigns.
    check_at: Time,
    window: Window,
}

#[derive(Clone, Copy)]
struct Campaign {
    began: Time,
    /// The last index of the peer's log when the campaign began.
    last_index: LogIndex,
}

/// How many campaigns may be in flight.
struct Window(f64);

impl Default for Window {
    fn default() -> Self {
        Window(INITIAL_CAMPAIGN_WINDOW as f64)
    }
}

impl Window {
    fn size(&self) -> usize {
        self.0 as usize
    }

    /// Adjusts the window by the round-trip time of a finished campaign. A whole window of
    /// measurements changes the size by at most half, and by less the closer they are to the
    /// target.
    fn adjust(&mut self, round_trip: Duration, election_timeout: Duration) {
        let load = round_trip.div_duration_f64(election_timeout / ROUND_TRIPS_PER_TIMEOUT);
        let size = self.0 + (1.0 - load).max(-1.0) / 2.0;
        self.0 = size.clamp(MIN_CAMPAIGN_WINDOW as f64, MAX_CAMPAIGN_WINDOW as f64);
    }
}

/// A FIFO queue of regions, without duplicates.
#[derive(Default)]
struct RegionQueue {
    order: VecDeque<RegionId>,
    members: IdMap<RegionId, ()>,
}

impl RegionQueue {
    /// Appends a region. One that is already queued keeps its position.
    fn push(&mut self, region: RegionId) {
        if self.members.insert(region, ()).is_none() {
            self.order.push_back(region);
        }
    }

    fn pop(&mut self) -> Option<RegionId> {
        self.order.pop_front().inspect(|region| _ = self.members.remove(region))
    }

    fn is_empty(&self) -> bool {
        self.order.is_empty()
    }
}

impl Campaigns {
    pub fn deadline(&self) -> Option<Time> {
        let check = (!self.in_flight.is_empty()).then_some(self.check_at);
        let refill = (!self.in_minority.is_empty()).then_some(self.refill_at);
        check.into_iter().chain(refill).min()
    }

    /// Whether more regions wait than one window admits.
    pub fn has_backlog(&self) -> bool {
        self.waiting.order.len() > self.window.size()
    }

    /// Queues a peer whose campaign is due, unless it is retrying an admitted campaign. Returns
    /// whether it was queued.
    pub fn enqueue_if_due(&mut self, now: Time, peer: &Peer, liveness: &StoreLiveness) -> bool {
        let must_wait = peer.is_due(now, liveness) && !self.is_retrying(peer);
        if must_wait {
            self.waiting.push(peer.id());
        }
        must_wait
    }

    /// Moves a region that has a client request to the front, if it needs a leader.
    pub fn prioritize(&mut self, now: Time, peer: &mut Peer) {
        peer.check_support(now);
        if peer.is_election_due(now) && !self.is_retrying(peer) {
            self.requested.push(peer.id());
        }
    }

    fn is_retrying(&self, peer: &Peer) -> bool {
        peer.is_candidate() && self.in_flight.contains_key(&peer.id())
    }

    /// Takes the next region that may campaign, and returns it with whether a client is waiting for
    /// it. Such regions may fill a second window, so that they need not wait for other campaigns to
    /// end.
    fn pop(&mut self) -> Option<(RegionId, bool)> {
        let (in_flight, window) = (self.in_flight.len(), self.window.size());
        if in_flight < 2 * window
            && let Some(region) = self.requested.pop()
        {
            return Some((region, true));
        }
        if in_flight < window { Some((self.waiting.pop()?, false)) } else { None }
    }
}

impl Worker {
    /// Starts waiting campaigns, as far as the window allows.
    pub(super) fn admit_campaigns(&mut self, now: Time) {
        if !self.campaigns.in_flight.is_empty() && now >= self.campaigns.check_at {
            self.end_campaigns(now);
        }
        let campaigns = &mut self.campaigns;
        if now >= campaigns.refill_at {
            campaigns.refill_at = now + self.shared.config.election_timeout;
            campaigns.minority_budget = MAX_MINORITY_CAMPAIGNS;
            while let Some(region) = campaigns.in_minority.pop() {
                campaigns.waiting.push(region);
            }
        }
        while let Some((region, is_requested)) = self.campaigns.pop() {
            let Some(peer) = self.peers.get_mut(&region) else { continue };
            let (campaigns, liveness) = (&mut self.campaigns, self.shared.quiescence.liveness());
            if !peer.is_due(now, liveness) {
                self.deadlines.schedule(peer);
                continue;
            }
            let may_win = peer.has_live_majority(now, liveness);
            if !may_win && !is_requested {
                // Limit these hopeless campaigns. Otherwise a store that returns would get all
                // their requests at once.
                let Some(left) = campaigns.minority_budget.checked_sub(1) else {
                    campaigns.in_minority.push(region);
                    continue;
                };
                campaigns.minority_budget = left;
            }
            let campaign = Campaign { began: now, last_index: peer.group.last_index() };
            self.on_timer(now, region);
            // A leader that has only just quiesced does not wake, and so takes no slot.
            if may_win && self.peers.get(&region).is_some_and(|peer| !peer.is_quiescent()) {
                if self.campaigns.in_flight.is_empty() {
                    self.campaigns.check_at = now + ELECTION_STEP_INTERVAL;
                }
                self.campaigns.in_flight.insert(region, campaign);
            }
        }
    }

    /// Removes finished campaigns from the window, and adjusts its size by their round-trip times.
    fn end_campaigns(&mut self, now: Time) {
        let (config, liveness) = (&self.shared.config, self.shared.quiescence.liveness());
        let Campaigns { in_flight, window, waiting, check_at, .. } = &mut self.campaigns;
        *check_at = now + ELECTION_STEP_INTERVAL;
        in_flight.retain(|region, campaign| {
            // Regions that have lost their majority must not block the others. Without store
            // liveness, any region may be one of those.
            let may_win =
                |peer: &&Peer| config.quiesce_idle_regions && peer.has_live_majority(now, liveness);
            let Some(peer) = self.peers.get(region).filter(may_win) else { return false };
            let round_trip = peer.round_trip_of(campaign, now, config, liveness);
            round_trip.inspect(|time| window.adjust(*time, config.election_timeout)).is_none()
        });
        if in_flight.is_empty() && waiting.is_empty() {
            *window = Window::default();
        }
    }
}

impl Peer {
    /// Whether a tick would make this peer campaign, or would wake a quiescent leader whose lease
    /// is still valid, so that waking it can wait.
    fn is_due(&self, now: Time, liveness: &StoreLiveness) -> bool {
        self.is_election_due(now)
            || self.group.quiescent_lease().is_some_and(|lease| lease.lease_until() > now)
                && !self.stays_quiescent(now, liveness)
    }

    /// Whether a tick would make this peer campaign.
    fn is_election_due(&self, now: Time) -> bool {
        !self.is_destroying() && self.group.election_due().is_some_and(|due| due <= now)
    }

    fn is_candidate(&self) -> bool {
        matches!(self.group.role(), RoleKind::PreCandidate | RoleKind::Candidate)
    }

    /// The round-trip time measured by this peer's campaign. `None` while the campaign is still
    /// running.
    fn round_trip_of(
        &self,
        campaign: &Campaign,
        now: Time,
        config: &StoreConfig,
        liveness: &StoreLiveness,
    ) -> Option<Duration> {
        let took = now - campaign.began;
        let has_expired = took >= config.election_timeout * MAX_CAMPAIGN_TIMEOUTS;
        // A region that has appended more than the new term's first entry is in use, and may never
        // quiesce.
        let is_in_use = self.group.last_index() > campaign.last_index.next();
        let is_settled = has_expired || is_in_use || self.is_quiescent() || self.is_destroying();
        if self.is_candidate() {
            return has_expired.then_some(took);
        }
        if !self.is_leader() {
            let round_trip = took.saturating_sub(config.heartbeat_interval) / ROUND_TRIPS_PER_LOSS;
            let is_leaderless = self.leader().is_none() && took >= config.election_timeout;
            return (is_settled || is_leaderless).then_some(round_trip);
        }
        if !is_settled {
            return None;
        }
        // Use the slowest live follower, because a majority of fast stores would otherwise overload
        // a slow one. Its last reply is usually to the request to quiesce, which waits for no disk.
        let is_live =
            |peer| self.meta_of(peer).is_some_and(|peer| !liveness.has_fallen_silent(peer.store));
        let followers =
            self.group.progress().filter(|(peer, _)| *peer != self.me.id && is_live(*peer));
        let mut slowest = Duration::ZERO;
        for (_, follower) in followers {
            let has_replied = follower.acked_sent >= campaign.began;
            let round_trip = has_replied.then(|| follower.last_ack - follower.acked_sent);
            slowest = slowest.max(round_trip.or(has_expired.then_some(took))?);
        }
        Some(slowest)
    }

    /// Whether most voters are on stores that are not known to be silent.
    fn has_live_majority(&self, now: Time, liveness: &StoreLiveness) -> bool {
        let voters = &self.group.configuration().voters;
        let stores = voters.iter().filter_map(|voter| self.meta_of(*voter)).map(|peer| peer.store);
        let is_live = |store: &StoreId| *store == self.me.store || !liveness.is_silent(now, *store);
        stores.filter(is_live).count() > voters.len() / 2
    }
}
