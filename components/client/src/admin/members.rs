//! Placement membership: the members' states, membership changes, leader transfer and unsafe
//! recovery. Changes go to the leader. A change whose response is lost fails with `OutcomeUnknown`.

use std::collections::BTreeSet;
use std::time::Duration;

use esker_rpc::channel::{Dialer, bare};
use esker_rpc::members::MemberClient;
use esker_rpc::proto::esker as wire;
use esker_rpc::proto::esker::founding_client::FoundingClient;
use esker_rpc::proto::pdpb;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

use super::AdminClient;
use super::store::connect;
use crate::error::{ClientError, ErrorKind};
use crate::placement::NOT_LEADER;

/// The timeout and the retry interval of a membership change while the leader changes.
const MEMBER_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
const MEMBER_CHANGE_RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// How long a placement member may take to report its state.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// A member of the placement driver.
#[derive(Clone, Debug, PartialEq)]
pub struct MemberInfo {
    /// Its name, id and addresses, as the leader knows them.
    pub member: pdpb::Member,
    /// Whether it is the leader.
    pub leads: bool,
    /// Whether it is a learner, with all data and no vote yet.
    pub stands_by: bool,
    /// The member's own report of its state.
    pub state: MemberState,
}

/// The state of a placement member, as the member itself reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// It takes part in the group.
    Up,
    /// It is running, and waits to be admitted. Its directory is empty, or is being checked.
    Waiting,
    /// It does not respond.
    Silent,
}

/// The ids of a member that was replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplacedMember {
    /// The id that is no longer a member.
    pub removed: u64,
    /// The id that took its place.
    pub added: u64,
}

/// A member that was added or removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangedMember {
    /// Its id in the group, which no other member gets.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Where it is or was, as `host:port`.
    pub address: String,
    /// Whether it is a learner, with all data and no vote yet. It gets its vote together with the
    /// next member that is added, because an even number of votes would tolerate no more failures.
    pub stands_by: bool,
    /// The number of voters after the change. A majority of them must stay up.
    pub voters: u32,
}

/// The member of the placement driver that continues when the quorum is permanently lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SurvivingMember {
    /// Its name.
    pub name: String,
    /// The names of the members that do not respond to it.
    pub silent: Vec<String>,
}

/// Unsafe recovery of placement: one member continues alone after the quorum is permanently lost.
/// The members at `endpoints` (`host:port`) are tried in turn until one accepts, and that one leads
/// a moment later. `lost` must name every member that does not respond. Without `carry_out`, the
/// member only lists the silent members and changes nothing. The call is safe to repeat.
///
/// # Errors
/// `Refused` if a majority responds, if the silent members differ from `lost`, or if no member can
/// be reached.
pub async fn recover_placement(
    dialer: &Dialer,
    endpoints: &[String],
    lost: &[String],
    carry_out: bool,
) -> Result<SurvivingMember, ClientError> {
    let (mut refusal, mut silence) = (None, None);
    for address in endpoints {
        match request_recovery(dialer, address, lost.to_vec(), carry_out).await {
            Ok(response) if response.refusal.is_empty() => {
                return Ok(SurvivingMember { name: response.survivor, silent: response.silent });
            }
            Ok(response) => refusal = Some(response.refusal),
            Err(reason) => silence = Some(reason),
        }
    }
    let reason = refusal.or(silence).ok_or_else(ClientError::no_endpoints)?;
    Err(ClientError::refused("the placement driver was not recovered", reason))
}

async fn request_recovery(
    dialer: &Dialer,
    address: &str,
    lost: Vec<String>,
    carry_out: bool,
) -> Result<wire::RecoverMemberResponse, String> {
    // The call has no timeout, because the member has its own limit.
    let channel = connect(dialer, address, |endpoint| endpoint).await?;
    let request = wire::RecoverMemberRequest { lost, carry_out };
    let response = FoundingClient::new(channel).recover(request).await;
    response
        .map(tonic::Response::into_inner)
        .map_err(|status| format!("{address}: {}", status.message()))
}

/// Asks a member for its state.
async fn state_of(dialer: &Dialer, member: &pdpb::Member) -> MemberState {
    let address = member.client_urls.first().map_or("", |url| bare(url));
    let Ok(client) = MemberClient::new(dialer, address) else { return MemberState::Silent };
    match client.status(STATUS_TIMEOUT).await {
        // It does not belong to a cluster yet.
        Ok(status) if status.cluster_id == 0 => MemberState::Waiting,
        Ok(status) if status.member_id == member.member_id => MemberState::Up,
        // Another member has its address by now.
        Ok(_) | Err(_) => MemberState::Silent,
    }
}

/// A membership change, as errors describe it.
struct Change<'a> {
    /// The member's name.
    name: &'a str,
    /// The intended result: "added", "removed" or "replaced".
    what: &'static str,
}

impl Change<'_> {
    /// The error of a failed change. `unknown` means that a leader's response was lost, or that the
    /// leader was deposed before it finished.
    fn failed(&self, unknown: bool, reason: String) -> ClientError {
        let (name, change) = (self.name, self.what);
        if unknown {
            let message = format!(
                "{name} may or may not have been {change} ({reason}): check the members before \
                 trying again"
            );
            ClientError::new(ErrorKind::OutcomeUnknown, message)
        } else {
            ClientError::refused(format!("the member was not {change}"), reason)
        }
    }
}

#[doc(hidden)]
impl AdminClient {
    /// All members of the placement driver, each queried concurrently for its state. A member that
    /// does not respond within 1 s counts as silent.
    pub async fn members(&self) -> Result<Vec<MemberInfo>, ClientError> {
        let response = self.placement.calls().get_members().await?;
        let leader = response.leader;
        let learners = self.learner_ids(leader.as_ref()).await;
        let infos = response.members.into_iter().map(|member| async {
            let state = state_of(self.placement.dialer(), &member).await;
            let leads = leader.as_ref().is_some_and(|leader| leader.member_id == member.member_id);
            let stands_by = learners.contains(&member.member_id);
            MemberInfo { member, leads, stands_by, state }
        });
        Ok(join_all(infos).await)
    }

    /// The ids of the learners, according to the leader. Empty if the leader does not respond.
    async fn learner_ids(&self, leader: Option<&pdpb::Member>) -> BTreeSet<u64> {
        let asked = async {
            let address = leader?.client_urls.first()?;
            let with_timeout = |endpoint: Endpoint| endpoint.timeout(STATUS_TIMEOUT);
            let channel = connect(self.placement.dialer(), address, with_timeout).await.ok()?;
            let request = wire::MemberStageRequest::default();
            let stage = FoundingClient::new(channel).group(request).await;
            stage.ok()?.into_inner().group
        };
        let group = timeout(STATUS_TIMEOUT, asked).await.ok().flatten().unwrap_or_default();
        group.members.iter().filter(|member| member.stands_by).map(|member| member.id).collect()
    }

    /// Adds the node at `address` (`host:port`) to the placement driver, under an unused name. The
    /// node must run with the placement role, an empty placement directory, and at least one
    /// current member in its join list. It first copies the group's state, so the call has no time
    /// limit. If the leader is unreachable, the client looks for another for up to 10 s. The call
    /// is safe to repeat.
    ///
    /// # Errors
    /// `Refused` if the leader refuses or is unreachable, and `OutcomeUnknown` if a leader's
    /// response was lost.
    pub async fn add_member(
        &self,
        name: &str,
        address: &str,
    ) -> Result<ChangedMember, ClientError> {
        let request = wire::AddMemberRequest { name: name.to_owned(), address: address.to_owned() };
        let add = |mut leader: FoundingClient<Channel>| {
            let request = request.clone();
            async move { leader.add(request).await }
        };
        self.change_member(&Change { name, what: "added" }, add).await
    }

    /// Removes a placement member permanently. A leader transfers its leadership first. If there is
    /// a learner, it becomes a voter. The call may be repeated.
    ///
    /// # Errors
    /// As for [`add_member`](Self::add_member). The leader refuses if the remaining members would
    /// have no quorum.
    pub async fn remove_member(&self, name: &str) -> Result<ChangedMember, ClientError> {
        let request = wire::RemoveMemberRequest { name: name.to_owned() };
        let remove = |mut leader: FoundingClient<Channel>| {
            let request = request.clone();
            async move { leader.remove(request).await }
        };
        self.change_member(&Change { name, what: "removed" }, remove).await
    }

    async fn change_member<F, Fut>(
        &self,
        change: &Change<'_>,
        ask: F,
    ) -> Result<ChangedMember, ClientError>
    where
        F: Fn(FoundingClient<Channel>) -> Fut,
        Fut: Future<Output = Result<Response<wire::ChangeMemberResponse>, Status>>,
    {
        let refusal = |response: &wire::ChangeMemberResponse| response.refusal.clone();
        let response = self.call_leader(change, ask, refusal).await?;
        let member = response.member.unwrap_or_default();
        Ok(ChangedMember {
            id: member.id,
            name: member.name,
            address: member.address,
            stands_by: member.stands_by,
            voters: response.voters,
        })
    }

    /// Lets the placement member of this name (`placement-1`, as [`members`](Self::members) shows
    /// it) join again under a new id, after it lost its directory. Its node must run, with an empty
    /// directory and the same addresses as before. The call has no time limit. If the leader is
    /// unreachable, the client looks for another for up to 10 s.
    ///
    /// # Errors
    /// As for [`add_member`](Self::add_member).
    pub async fn replace_member(&self, name: &str) -> Result<ReplacedMember, ClientError> {
        let request = wire::ReplaceMemberRequest { name: name.to_owned() };
        let replace = |mut leader: FoundingClient<Channel>| {
            let request = request.clone();
            async move { leader.replace(request).await }
        };
        let refusal = |response: &wire::ReplaceMemberResponse| response.refusal.clone();
        let response =
            self.call_leader(&Change { name, what: "replaced" }, replace, refusal).await?;
        let id = |member: Option<wire::GroupMember>| member.map_or(0, |member| member.id);
        Ok(ReplacedMember { removed: id(response.removed), added: id(response.added) })
    }

    /// Transfers placement's leadership to the named member, and returns when that member leads.
    ///
    /// # Errors
    /// `Refused` if the leader refuses, because the member has no vote or
    /// does not respond, or if another member leads after 10 s.
    pub async fn transfer_placement_leader(&self, name: &str) -> Result<(), ClientError> {
        let began = Instant::now();
        let failed =
            |reason: String| ClientError::refused("the member was not made the leader", reason);
        loop {
            let leader = self.placement.calls().get_members().await?.leader.unwrap_or_default();
            if leader.name == name {
                return Ok(());
            }
            let request = wire::HandOverRequest { name: name.to_owned() };
            let asked = self.connect_to_member(&leader).await;
            let reason = match asked {
                Ok(mut asked) => match asked.hand_over(request).await.map(Response::into_inner) {
                    Ok(response) if response.refusal.is_empty() => format!("{} leads", leader.name),
                    Ok(response) => return Err(failed(response.refusal)),
                    Err(status) => status.message().to_owned(),
                },
                Err(reason) => reason,
            };
            if began.elapsed() >= MEMBER_CHANGE_TIMEOUT {
                return Err(failed(reason));
            }
            sleep(MEMBER_CHANGE_RETRY_INTERVAL).await;
        }
    }

    /// Sends a membership change to the leader, and follows leader changes.
    async fn call_leader<T, F, Fut>(
        &self,
        change: &Change<'_>,
        ask: F,
        refusal: impl Fn(&T) -> String,
    ) -> Result<T, ClientError>
    where
        F: Fn(FoundingClient<Channel>) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let mut began = Instant::now();
        let mut unknown = false;
        loop {
            let asked = Instant::now();
            let reason = match self.connect_to_leader().await {
                Ok(leader) => match ask(leader).await.map(Response::into_inner) {
                    Ok(response) => {
                        let refusal = refusal(&response);
                        return if refusal.is_empty() {
                            Ok(response)
                        } else {
                            // After a lost response, the leader may refuse because that attempt
                            // succeeded.
                            Err(change.failed(unknown, refusal))
                        };
                    }
                    Err(status) => {
                        unknown |= !status.message().starts_with(NOT_LEADER);
                        // The time that the leader spent on the change does not count against the
                        // timeout.
                        began += asked.elapsed();
                        status.message().to_owned()
                    }
                },
                Err(reason) => reason,
            };
            // The leader has just changed. The new leader continues where the old one was.
            if began.elapsed() >= MEMBER_CHANGE_TIMEOUT {
                return Err(change.failed(unknown, reason));
            }
            sleep(MEMBER_CHANGE_RETRY_INTERVAL).await;
        }
    }

    /// A connection to the member that leads.
    async fn connect_to_leader(&self) -> Result<FoundingClient<Channel>, String> {
        let leader =
            self.placement.calls().get_members().await.map_err(|error| error.to_string())?.leader;
        self.connect_to_member(&leader.ok_or("the placement driver has no leader; try again")?)
            .await
    }

    async fn connect_to_member(
        &self,
        leader: &pdpb::Member,
    ) -> Result<FoundingClient<Channel>, String> {
        let address = leader.client_urls.first();
        let address = address.ok_or("the placement driver has no leader; try again")?;
        // The call has no timeout, because the member has its own limit and a dead connection is
        // noticed.
        let channel = connect(self.placement.dialer(), address, |endpoint| endpoint).await?;
        Ok(FoundingClient::new(channel))
    }
}
