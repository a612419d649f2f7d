//! The member probe: it finds which members respond, and which one leads. A member returns its result for
//! `GetMembers`.
//!
//! Published clients ask the members in the order in which they are listed, and wait for each
//! response without a limit. A frozen member still has its sockets, so a client that is sent to it
//! waits for as long as it is frozen. Raft does not know enough to prevent that. A follower hears
//! only from the leader, and trusts the leader for an election timeout after its last message. So
//! before it responds, a member asks all the others, at once.
//!
//! The guarantee: a leader that the probe names has confirmed, after the request arrived, that it
//! leads under a lease. Without such a leader the probe waits up to [`PROBE_TIMEOUT`], and then
//! names none. Members that responded are listed before those that did not.
//!
//! Probing costs nothing while no client asks, and concurrent requests share one round. A member
//! that was silent before gets one request at a time, and is not waited for.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use esker_model::MemberId;
use esker_rpc::channel::Dialer;
use esker_rpc::members::MemberClient;
use esker_rpc::proto::esker::members_server::Members;
use esker_rpc::proto::esker::{MemberStatusRequest, MemberStatusResponse};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};
use tonic::{Request, Response, Status};
use tracing::debug;

use super::Shared;
use crate::state::MemberInfo;
use crate::tso::clock_guard::Reading;

/// How long a probe waits for a member that leads: longer than an election takes, or two in a row.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the members are asked again while none of them leads.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// How long the other members may take when the leader is known.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a response may take. After that the connection counts as dead, and the next question
/// opens another.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Responses that wait for a probe to read them.
const MAX_QUEUED_RESPONSES: usize = 64;

/// The result of a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProbeResult {
    /// All members: the leader first, then those that responded, then the others. Among the others,
    /// those that were heard from last come first.
    pub members: Vec<MemberInfo>,
    pub leader: Option<MemberInfo>,
    /// The members that responded, and this member.
    pub present: BTreeSet<MemberId>,
}

impl ProbeResult {
    /// Whether a current member did not respond. Counts are not compared, because a member that
    /// responded may have been removed during the probe.
    pub fn has_silent_member(&self) -> bool {
        self.members.iter().any(|member| !self.present.contains(&member.id))
    }
}

/// The probes of one member.
#[derive(Default)]
pub(crate) struct MemberProbe {
    /// The result of the latest probe and the time of its responses. Held by the task that asks.
    latest: tokio::sync::Mutex<Option<(Instant, Arc<ProbeResult>)>>,
    others: Arc<Mutex<HashMap<MemberId, Other>>>,
}

/// Another member, as far as probes know it.
struct Other {
    client: MemberClient,
    heard: Option<Instant>,
    /// The member did not respond to the latest question.
    silent: bool,
    /// Questions to the member that have no response yet.
    asked: usize,
}

/// The outcome of one question.
struct ProbeResponse {
    member: MemberId,
    asked: Instant,
    status: Option<MemberStatusResponse>,
}

impl MemberProbe {
    /// Which members respond now.
    pub async fn take(&self, shared: &Shared) -> Arc<ProbeResult> {
        let wanted = Instant::now();
        let mut latest = self.latest.lock().await;
        if let Some((as_of, probe)) = &*latest
            && *as_of >= wanted
        {
            return Arc::clone(probe);
        }
        let (as_of, probe) = self.call(shared, wanted).await;
        let probe = Arc::new(probe);
        *latest = Some((as_of, Arc::clone(&probe)));
        probe
    }

    /// `wanted` is when the request came, so that the wait for an earlier probe counts.
    async fn call(&self, shared: &Shared, wanted: Instant) -> (Instant, ProbeResult) {
        let me = shared.state.me();
        let members = shared.state.members();
        let is_member = |id: MemberId| members.iter().any(|member| member.id == id);
        // Members that were replaced are forgotten.
        self.others.lock().retain(|id, _| is_member(*id));
        let expected = self.expected(&members, me);

        let mut leadership = shared.state.leadership();
        let mut leads = shared.leader_state.subscribe();
        let (sender, mut receiver) = mpsc::channel(MAX_QUEUED_RESPONSES);
        let mut asking = tokio::time::interval(RETRY_INTERVAL);
        asking.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut present = BTreeSet::from([me]);
        let mut accounted = BTreeSet::new();
        let mut leader: Option<(MemberId, Instant)> = None;
        let mut as_of = Instant::now();
        let mut asked_all = false;
        let mut until = wanted + PROBE_TIMEOUT;
        loop {
            if leader.is_none() && shared.leads() {
                let now = Instant::now();
                leader = Some((me, now));
                until = until.min(now + STRAGGLER_TIMEOUT);
            }
            // Every member is asked once, even if the leader is known.
            if leader.is_some() && asked_all && expected.is_subset(&accounted) {
                break;
            }
            tokio::select! {
                () = tokio::time::sleep_until(until) => break,
                _ = asking.tick(), if leader.is_none() || !asked_all => {
                    asked_all = true;
                    as_of = Instant::now();
                    self.ask_all(shared, &members, &sender);
                }
                Some(response) = receiver.recv() => {
                    accounted.insert(response.member);
                    let Some(status) = response.status else { continue };
                    present.insert(response.member);
                    if status.leads && leader.is_none() {
                        leader = Some((response.member, response.asked));
                        until = until.min(Instant::now() + STRAGGLER_TIMEOUT);
                    }
                }
                // The next leader may be this member or another, so all are asked at once.
                changed = leadership.changed(), if leader.is_none() => {
                    if changed.is_err() {
                        break;
                    }
                    asking.reset_immediately();
                }
                changed = leads.changed(), if leader.is_none() => {
                    if changed.is_err() {
                        break;
                    }
                }
            }
        }
        if let Some((_, asked)) = leader {
            as_of = asked;
        }
        self.record_silent(&accounted, &present);
        let leader = leader.map(|(id, _)| id);
        // Read again, because requests that came during the probe share its result.
        (as_of, self.sorted_result(shared.state.members(), leader, present, me))
    }

    /// The members that a probe waits for: those that were not silent when last asked.
    fn expected(&self, members: &[MemberInfo], me: MemberId) -> BTreeSet<MemberId> {
        let others = self.others.lock();
        let is_silent = |id| others.get(&id).is_some_and(|other: &Other| other.silent);
        let ids = members.iter().map(|member| member.id);
        ids.filter(|id| *id != me && !is_silent(*id)).collect()
    }

    fn ask_all(
        &self,
        shared: &Shared,
        members: &[MemberInfo],
        sender: &mpsc::Sender<ProbeResponse>,
    ) {
        let me = shared.state.me();
        let cluster = shared.cluster_id();
        for member in members.iter().filter(|member| member.id != me) {
            let Some(client) = self.client(&shared.config.dialer, member) else { continue };
            let (member, others, sender) = (member.id, Arc::clone(&self.others), sender.clone());
            // A response that comes after the end of the probe is still of use to the next one, so
            // this is a task of its own.
            tokio::spawn(async move {
                let asked = Instant::now();
                let status = match client.status(RESPONSE_TIMEOUT).await {
                    Ok(status) if is_from(&status, member, cluster) => Some(status),
                    Ok(status) => {
                        debug!(%member, ?status, "another one responds in a member's place");
                        None
                    }
                    Err(reason) => {
                        debug!(%member, reason, "a member does not respond");
                        None
                    }
                };
                settle(&others, member, &client, status.is_some());
                let _ = sender.try_send(ProbeResponse { member, asked, status });
            });
        }
    }

    /// The connection on which a member is to be asked now; `None` if it is not to be asked.
    fn client(&self, dialer: &Dialer, member: &MemberInfo) -> Option<MemberClient> {
        let mut others = self.others.lock();
        if let Some(other) = others.get_mut(&member.id)
            && other.client.address() == member.address
        {
            if other.silent && other.asked > 0 {
                return None;
            }
            other.asked += 1;
            return Some(other.client.clone());
        }
        let client = match MemberClient::new(dialer, &member.address) {
            Ok(client) => client,
            Err(error) => {
                debug!(member = %member.id, %error, "a member cannot be asked");
                return None;
            }
        };
        // A new connection gives the member a fresh chance, so it does not count as silent.
        let heard = others.get(&member.id).and_then(|other| other.heard);
        others.insert(member.id, Other { client: client.clone(), heard, silent: false, asked: 1 });
        Some(client)
    }

    /// Notes the members that did not respond in time, so that the next probe does not wait for
    /// them.
    fn record_silent(&self, accounted: &BTreeSet<MemberId>, present: &BTreeSet<MemberId>) {
        for (id, other) in self.others.lock().iter_mut() {
            if !accounted.contains(id) && !present.contains(id) {
                other.silent = true;
            }
        }
    }

    fn sorted_result(
        &self,
        mut members: Vec<MemberInfo>,
        leader: Option<MemberId>,
        present: BTreeSet<MemberId>,
        me: MemberId,
    ) -> ProbeResult {
        let others = self.others.lock();
        let heard = |id: MemberId| others.get(&id).and_then(|other| other.heard);
        members.sort_by_key(|member| {
            let id = member.id;
            let is_silent = !present.contains(&id);
            let heard = if id == me || !is_silent { None } else { heard(id) };
            (leader != Some(id), is_silent, Reverse(heard))
        });
        let leader = members.iter().find(|member| leader == Some(member.id)).cloned();
        ProbeResult { members, leader, present }
    }
}

/// The clocks of the other members that respond, by address. This is rarely needed, so it opens its
/// own connections.
pub(super) async fn clocks(shared: &Shared) -> Vec<(String, Reading)> {
    let (me, cluster) = (shared.state.me(), shared.cluster_id());
    let others = shared.state.members().into_iter().filter(|member| member.id != me);
    let asked = others.map(|member| async move {
        let client = MemberClient::new(&shared.config.dialer, &member.address).ok()?;
        let status = client.status(RESPONSE_TIMEOUT).await.ok()?;
        let reading = Reading { now: shared.clock.now(), wall_ms: status.wall_ms? };
        is_from(&status, member.id, cluster).then_some((member.address, reading))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// Whether a response is from the member that was asked. Another process may have its address by
/// now.
fn is_from(status: &MemberStatusResponse, member: MemberId, cluster: Option<u64>) -> bool {
    let is_of_cluster =
        status.cluster_id == 0 || cluster.is_none_or(|cluster| cluster == status.cluster_id);
    status.member_id == member.0 && is_of_cluster
}

/// Notes the outcome of a question, unless the member has another address by now.
fn settle(
    others: &Mutex<HashMap<MemberId, Other>>,
    member: MemberId,
    client: &MemberClient,
    responded: bool,
) {
    let mut others = others.lock();
    let Some(other) = others.get_mut(&member) else { return };
    if other.client.address() != client.address() {
        return;
    }
    other.asked = other.asked.saturating_sub(1);
    other.silent = !responded;
    if responded {
        other.heard = Some(Instant::now());
    } else {
        // Perhaps only the connection is dead.
        other.client = client.reopened();
    }
}

/// The service by which the members ask each other.
pub struct MembersService {
    shared: Arc<Shared>,
}

impl MembersService {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self { shared }
    }
}

#[tonic::async_trait]
impl Members for MembersService {
    async fn member_status(
        &self,
        _: Request<MemberStatusRequest>,
    ) -> Result<Response<MemberStatusResponse>, Status> {
        Ok(Response::new(MemberStatusResponse {
            cluster_id: self.shared.cluster_id().unwrap_or(0),
            member_id: self.shared.state.me().0,
            leads: self.shared.leads(),
            wall_ms: Some(self.shared.clock.wall_ms()),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_response_of_a_removed_member_does_not_hide_a_silent_one() {
        let member =
            |id| MemberInfo { id: MemberId(id), name: String::new(), address: String::new() };
        let probe = |present: &[u64]| ProbeResult {
            members: vec![member(1), member(2)],
            leader: None,
            present: present.iter().copied().map(MemberId).collect(),
        };
        assert!(probe(&[1, 3]).has_silent_member());
        assert!(!probe(&[1, 2, 3]).has_silent_member());
    }
}
