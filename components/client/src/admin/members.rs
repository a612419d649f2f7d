//! Placement membership: the members' states, membership changes, leader transfer and unsafe
//! recovery. Changes go to the leader. One whose response is lost returns
//! `OutcomeUnknown`.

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

/// For how long, and how often, the client asks again to change the members, when the leader has changed.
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
    /// What it is doing.
    pub state: MemberState,
}

/// What a placement member is doing, as the member itself reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// It takes part in the group.
    Up,
    /// It runs, and waits to be let in. Its directory is empty, or is being checked.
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
    /// How many members vote now. More than half of them have to live.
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
/// Those at `endpoints` (`host:port`) are asked one after the other, until one accepts. `lost` are
/// the names of all members that do not respond. Without `carry_out`, nothing is changed: the
/// member only lists them. The member leads a moment later. The call may be repeated.
///
/// # Errors
/// `Refused` with the reason: a majority responds, or other members than `lost`
/// are silent, or no member can be asked.
pub async fn recover_placement(
    endpoints: &[String],
    lost: &[String],
    carry_out: bool,
) -> Result<SurvivingMember, ClientError> {
    recover_placement_with(&Dialer::default(), endpoints, lost, carry_out).await
}

/// As [`recover_placement`], with a dialer that may use TLS.
///
/// # Errors
/// The same.
pub async fn recover_placement_with(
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

/// A call by which the member that leads changes the group.
struct Change<'a> {
    /// The member's name.
    name: &'a str,
    /// What is to become of it: "added", "removed" or "replaced".
    what: &'static str,
}

impl Change<'_> {
    /// `unknown`: a leader was asked whose response did not arrive, or that was deposed before it
    /// was done.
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
    /// All members of the placement driver. Each is asked for its state, all at once. A member that
    /// does not respond within 1 s is silent.
    pub async fn members(&self) -> Result<Vec<MemberInfo>, ClientError> {
        let response = self.placement.get_members().await?;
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

    /// The ids of the members that have no vote yet, as the leader knows. None if it does not say.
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

    /// Makes the node at `address` (`host:port`) a member of the placement driver, under a name that no
    /// other member has. The node must run with the role of a placement member, an empty directory for it,
    /// and a list that has at least one present member. It gets all that the others have first. So the
    /// leader may take as long as it needs. When the leader cannot be asked, another one is asked, for up to
    /// 10 s. The call may be repeated.
    ///
    /// # Errors
    /// `Refused` if the leader refuses, or cannot be asked;
    /// `OutcomeUnknown` if a leader was asked whose response did not arrive.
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
    /// As for [`add_member`](Self::add_member). The leader refuses if those that would be left could not
    /// decide.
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
    /// directory and the same addresses as before. The leader may take as long as it needs. When
    /// the leader cannot be asked, another one is asked, for up to 10 s.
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
            let leader = self.placement.get_members().await?.leader.unwrap_or_default();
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

    /// Sends a membership change to the leader. Asks the next one while that is needed.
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
                            // Also the refusal to do again what an earlier attempt may have done.
                            Err(change.failed(unknown, refusal))
                        };
                    }
                    Err(status) => {
                        unknown |= !status.message().starts_with(NOT_LEADER);
                        // What the leader was busy with until then does not count against the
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
        let leader = self.placement.get_members().await.map_err(|error| error.to_string())?.leader;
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
