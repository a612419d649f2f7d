//! The state machine of the confirmation rounds that a store begins. Reads, replies and the time flow
//! in. Requests and confirmed reads flow out.
//!
//! Reads gather while a round is in flight, and share the next one. Under load, that round also waits for
//! half as many reads as were lately waiting, because a round costs as much as some twenty reads.
//!
//! A round first asks only as many followers as make a majority, the quickest ones, because each message
//! costs both stores a system call. If their replies are late it *hedges*: it asks the other followers, too.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use esker_model::{Peer, Region, RegionId, Role, StoreId, Term, Time};
use esker_raft::Support;
use tokio::sync::oneshot;

use super::message::{ConfirmMessage, LeaderClaim, RoundId};
use crate::read::ReadDelegate;

/// The longest time after a round for which reads gather. On a long link rounds therefore overlap, and a
/// read waits for one round trip and not for two.
pub(super) const MAX_GATHER_TIME: Duration = Duration::from_millis(1);

/// A lower peak of waiting reads is a light load, under which a round waits for no further reads.
const MIN_BUSY_PEAK: usize = 16;

/// Each round lowers the peak of waiting reads by one part in so many.
const PEAK_DECAY: usize = 16;

/// A round hedges after twice the round trip of the stores that it asked, plus this.
const HEDGE_MARGIN: Duration = Duration::from_millis(2);

/// How often a round asks all followers, so that a store which was slow once is measured again.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// Reads that may wait for rounds. Further ones fall back to ReadIndex, which has its own bound.
const MAX_WAITING_READS: usize = 1 << 16;

/// Rounds in flight. At the limit, reads gather until the oldest round ends.
const MAX_ROUNDS_IN_FLIGHT: usize = 512;

/// Claims in one request, which keeps it near 8 KiB.
const MAX_CLAIMS_PER_REQUEST: usize = 512;

/// Completes a read. Dropping it makes the read fall back to ReadIndex.
pub(super) type Waiter = oneshot::Sender<()>;

/// What is to happen after the lock on the rounds is released.
#[derive(Default)]
pub(super) struct Outputs {
    pub requests: Vec<(StoreId, ConfirmMessage)>,
    pub confirmed: Vec<Waiter>,
}

pub(super) struct Rounds {
    store: StoreId,
    start: u64,
    timeout: Duration,
    /// The round that has not been sent yet.
    next: Round,
    /// In the order of their numbers.
    in_flight: VecDeque<Round>,
    /// Until when `next` waits for a reply to the newest round, and for more reads.
    gather_until: Option<Time>,
    /// Whether the newest round has a reply.
    has_reply: bool,
    probe_at: Time,
    /// One for each store that was ever asked.
    remotes: BTreeMap<StoreId, Remote>,
    /// The waiters in all rounds.
    waiting: usize,
    /// The reads that wait for `next`.
    gathered: usize,
    /// The most that `waiting` has been lately.
    peak: usize,
    is_closed: bool,
}

#[derive(Default)]
struct Remote {
    round_trip: Duration,
    /// The newest round that it replied to, and its support epoch then.
    replied: (u64, Option<u64>),
}

#[derive(Default)]
struct Round {
    number: u64,
    /// The leaders that it has yet to confirm.
    leaders: BTreeMap<RegionId, Leader>,
    /// Stores that it asks whether or not it names a region of theirs.
    supporters: Vec<StoreId>,
    /// Callers that wait for the replies of all stores.
    store_checks: Vec<Waiter>,
    /// The receiver of each request that has no reply yet.
    awaited: Vec<StoreId>,
    /// `None` once all followers have been asked.
    hedge_at: Option<Time>,
    expires_at: Time,
}

struct Leader {
    delegate: Arc<ReadDelegate>,
    term: Term,
    region: Arc<Region>,
    asked: Vec<StoreId>,
    agreed: Vec<StoreId>,
    waiters: Vec<Waiter>,
}

/// Whether the peers that `counts` accepts are a majority of the voters. In a joint configuration they must
/// be one of the old voters and one of the new.
fn is_majority(region: &Region, counts: impl Fn(&Peer) -> bool) -> bool {
    [Role::IncomingVoter, Role::DemotingVoter].into_iter().all(|side| {
        let voters = region.peers.iter().filter(|it| it.role == Role::Voter || it.role == side);
        let counted = voters.clone().filter(|peer| counts(peer)).count();
        counted > voters.count() / 2
    })
}

impl Leader {
    fn new(delegate: &Arc<ReadDelegate>, term: Term) -> Self {
        let (delegate, region) = (delegate.clone(), delegate.descriptor());
        Leader {
            delegate,
            term,
            region,
            asked: Vec::new(),
            agreed: Vec::new(),
            waiters: Vec::new(),
        }
    }

    /// Whether these stores and the leader's own are a majority.
    fn has_majority(&self, own: StoreId, stores: &[StoreId]) -> bool {
        is_majority(&self.region, |peer| peer.store == own || stores.contains(&peer.store))
    }
}

impl Round {
    fn is_empty(&self) -> bool {
        self.leaders.is_empty() && self.store_checks.is_empty()
    }

    fn waiters(&self) -> usize {
        self.store_checks.len() + self.leaders.values().map(|it| it.waiters.len()).sum::<usize>()
    }

    /// Whether nobody can gain from a further reply.
    fn is_done(&self) -> bool {
        self.is_empty() || self.awaited.is_empty() && self.hedge_at.is_none()
    }
}

impl Rounds {
    pub fn new(store: StoreId, start: u64, timeout: Duration) -> Self {
        Rounds {
            store,
            start,
            timeout,
            next: Round { number: 1, ..Round::default() },
            in_flight: VecDeque::new(),
            gather_until: None,
            has_reply: false,
            probe_at: Time(0),
            remotes: BTreeMap::new(),
            waiting: 0,
            gathered: 0,
            peak: 0,
            is_closed: false,
        }
    }

    pub fn next_number(&self) -> u64 {
        self.next.number
    }

    /// The newest round that a store replied to, if it did so in this support epoch; otherwise 0.
    pub fn supported_in(&self, support: Support) -> u64 {
        match self.remotes.get(&StoreId(support.node)).map(|remote| remote.replied) {
            Some((round, Some(epoch))) if epoch == support.epoch => round,
            _ => 0,
        }
    }

    /// Adds a read that any round from `first_round` on confirms. Returns whether a tick is due now.
    pub fn add_read(
        &mut self,
        delegate: &Arc<ReadDelegate>,
        term: Term,
        first_round: u64,
        waiter: Waiter,
    ) -> bool {
        if self.is_closed || self.waiting >= MAX_WAITING_READS {
            return false;
        }
        let region = delegate.descriptor.load().id;
        let is_same = |it: &&mut Leader| it.term == term && Arc::ptr_eq(&it.delegate, delegate);
        let was_due = self.is_next_due();
        let newest = self.in_flight.back_mut().filter(|round| round.number >= first_round);
        let leader =
            newest.and_then(|it| it.leaders.get_mut(&region).filter(is_same)).or_else(|| {
                self.gathered += 1;
                let leader = self.next.leaders.entry(region);
                Some(leader.or_insert_with(|| Leader::new(delegate, term))).filter(is_same)
            });
        if let Some(leader) = leader {
            leader.waiters.push(waiter);
            self.waiting += 1;
            self.peak = self.peak.max(self.waiting);
        }
        !was_due && self.is_next_due()
    }

    /// Has the next round name these leaders, and ask these stores in any case. Returns whether a tick is due
    /// now.
    pub fn add_store_check(
        &mut self,
        leaders: &[(Arc<ReadDelegate>, Term)],
        supporters: Vec<StoreId>,
        waiter: Waiter,
    ) -> bool {
        if self.is_closed || self.waiting >= MAX_WAITING_READS {
            return false;
        }
        for (delegate, term) in leaders {
            let leader = self.next.leaders.entry(delegate.descriptor.load().id);
            leader.or_insert_with(|| Leader::new(delegate, *term));
        }
        self.next.supporters = supporters;
        self.next.store_checks.push(waiter);
        self.waiting += 1;
        self.is_next_due()
    }

    fn is_next_due(&self) -> bool {
        let is_full = self.peak < MIN_BUSY_PEAK || self.gathered >= self.peak / 2;
        !self.next.is_empty()
            && (self.gather_until.is_none() || self.has_reply && is_full)
            && self.in_flight.len() < MAX_ROUNDS_IN_FLIGHT
    }

    /// Takes a store's reply. Returns whether a tick is due now.
    pub fn on_reply(
        &mut self,
        now: Time,
        from: StoreId,
        (id, support_epoch, regions): (RoundId, Option<u64>, &[RegionId]),
        outputs: &mut Outputs,
    ) -> bool {
        let is_ours = id.start == self.start && id.number < self.next.number && id.sent <= now;
        let Some(remote) = self.remotes.get_mut(&from).filter(|_| is_ours) else { return false };
        remote.round_trip = now - id.sent;
        if id.number > remote.replied.0 {
            remote.replied = (id.number, support_epoch);
        }
        self.has_reply |= id.number + 1 == self.next.number;
        let Ok(at) = self.in_flight.binary_search_by_key(&id.number, |round| round.number) else {
            return self.is_next_due();
        };
        let round = &mut self.in_flight[at];
        if let Some(request) = round.awaited.iter().position(|store| *store == from) {
            round.awaited.swap_remove(request);
        }
        for region in regions {
            let Some(leader) = round.leaders.get_mut(region) else { continue };
            if leader.asked.contains(&from) {
                leader.agreed.push(from);
            }
            if leader.has_majority(self.store, &leader.agreed) {
                leader.delegate.set_confirmed_round(id.number);
                self.waiting -= leader.waiters.len();
                outputs.confirmed.append(&mut leader.waiters);
                round.leaders.remove(region);
            }
        }
        if round.is_done() {
            self.waiting -= self.in_flight.remove(at).map_or(0, |round| round.waiters());
        } else if round.awaited.is_empty() {
            // A follower has disagreed, and the others may still be a majority.
            round.hedge_at = Some(now);
            return true;
        }
        self.is_next_due()
    }

    /// Ends the rounds that have timed out, hedges the late ones, and sends the next. Returns when it is to be
    /// called again.
    pub fn tick(&mut self, now: Time, outputs: &mut Outputs) -> Option<Time> {
        self.gather_until.take_if(|until| *until <= now);
        let mut in_flight = std::mem::take(&mut self.in_flight);
        in_flight.retain_mut(|round| {
            if round.hedge_at.take_if(|at| *at <= now).is_some() {
                for store in &round.awaited {
                    self.remotes.entry(*store).or_default().round_trip = self.timeout;
                }
                self.ask(now, round, outputs);
            }
            let has_ended = round.is_done() || round.expires_at <= now;
            if has_ended {
                self.waiting -= round.waiters();
            }
            !has_ended
        });
        self.in_flight = in_flight;
        if self.is_next_due() {
            self.begin(now, outputs);
        }
        let rounds = self.in_flight.iter().map(|it| it.hedge_at.unwrap_or(it.expires_at));
        rounds.chain(self.gather_until).min()
    }

    fn begin(&mut self, now: Time, outputs: &mut Outputs) {
        let following = Round { number: self.next.number + 1, ..Round::default() };
        let mut round = std::mem::replace(&mut self.next, following);
        round.expires_at = now + self.timeout;
        self.gathered = 0;
        self.peak -= self.peak.div_ceil(PEAK_DECAY);
        if now >= self.probe_at || !round.store_checks.is_empty() {
            self.probe_at = now + PROBE_INTERVAL;
        } else {
            round.hedge_at = Some(round.expires_at);
        }
        self.ask(now, &mut round, outputs);
        if round.is_done() {
            self.waiting -= round.waiters();
            return;
        }
        metrics::counter!("esker_read_rounds_total").increment(1);
        let slowest = round.awaited.iter().map(|store| self.remotes[store].round_trip).max();
        let late = now + slowest.unwrap_or_default() * 2 + HEDGE_MARGIN;
        round.hedge_at = round.hedge_at.map(|latest| latest.min(late));
        (self.gather_until, self.has_reply) = (Some(now + MAX_GATHER_TIME), false);
        self.in_flight.push_back(round);
    }

    /// Asks further followers: the quickest that make a majority while the round may still hedge, and
    /// otherwise all.
    fn ask(&mut self, now: Time, round: &mut Round, outputs: &mut Outputs) {
        let mut claims: BTreeMap<StoreId, Vec<LeaderClaim>> =
            round.supporters.drain(..).map(|store| (store, Vec::new())).collect();
        let round_trip = |it: &&Peer| self.remotes.get(&it.store).map(|remote| remote.round_trip);
        for (region, leader) in &mut round.leaders {
            while round.hedge_at.is_none() || !leader.has_majority(self.store, &leader.asked) {
                let unasked = leader.region.peers.iter().filter(|peer| {
                    peer.role != Role::Learner
                        && peer.store != self.store
                        && !leader.asked.contains(&peer.store)
                });
                let Some(&peer) = unasked.min_by_key(round_trip) else { break };
                leader.asked.push(peer.store);
                let claim = LeaderClaim { region: *region, follower: peer.id, term: leader.term };
                claims.entry(peer.store).or_default().push(claim);
            }
        }
        let id = RoundId { start: self.start, number: round.number, sent: now };
        for (store, mut claims) in claims {
            self.remotes.entry(store).or_default();
            loop {
                let remainder = claims.split_off(claims.len().min(MAX_CLAIMS_PER_REQUEST));
                outputs.requests.push((store, ConfirmMessage::Request { round: id, claims }));
                round.awaited.push(store);
                claims = remainder;
                if claims.is_empty() {
                    break;
                }
            }
        }
    }

    /// Releases all waiters, and takes no more.
    pub fn close(&mut self) {
        self.is_closed = true;
        self.next = Round { number: self.next.number, ..Round::default() };
        self.in_flight.clear();
        self.waiting = 0;
    }
}

#[cfg(test)]
mod tests {
    use esker_model::PeerId;

    use super::*;

    #[test]
    fn a_joint_configuration_needs_a_majority_of_each_side_and_learners_count_for_nothing() {
        use Role::{DemotingVoter, IncomingVoter, Learner, Voter};
        let roles = [Voter, Voter, DemotingVoter, IncomingVoter, Learner];
        let peer = |(id, role)| Peer { role, ..Peer::voter(PeerId(id), StoreId(id)) };
        let peers = (1..).zip(roles).map(peer).collect();
        let region = Region { peers, ..Region::uninitialized(RegionId(1)) };
        let suffice = |ids: &[u64]| is_majority(&region, |peer| ids.contains(&peer.id.0));
        assert!(suffice(&[1, 2]) && suffice(&[1, 3, 4]));
        assert!(!suffice(&[1, 3, 5]) && !suffice(&[1, 4, 5]) && !suffice(&[3, 4]));
    }
}
