//! Membership changes of the placement driver: adding, replacing and removing members, and
//! transferring leadership, while it serves.
//!
//! The leader makes the changes. Every step is idempotent, so a caller simply repeats its call
//! after a broken connection or a leader change, and the work continues where it stopped. A member
//! is added in these steps:
//!
//! 1. the node at its address reports an empty directory, and its nonce;
//! 2. the nonce is recorded under a new id, which lets the node take that id;
//! 3. the new id becomes a learner, and gets the data;
//! 4. it gets a vote: either a new one ([`voters`](mod@voters)), or that of the member that it
//!    replaces, in one joint change, so that the number of live voters never drops;
//! 5. the id that it replaces is removed.
//!
//! A member that is removed loses its vote in the same way, and first transfers leadership if it
//! leads.

use std::time::Duration;

use esker_model::{ClusterVersion, PeerChange, PeerId, PeerLocation, Role};
use esker_placement::{MemberId, ReplicatedState, StateWrite, Versions};
use esker_raftstore::region::ChangeError;
use esker_raftstore::{Admin, RegionStatus, ReplicaRole, RequestError};
use esker_rpc::channel::Dialer;
use esker_rpc::proto::esker::{GroupMember, MemberStage};
use esker_rpc::version::sync_member;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::bootstrap;
use super::ids::{REGION, store_of};
use super::registry::{record_member, record_removal};
use super::state::MemberState;
use super::voters::{self, MAX_MEMBERS, MemberStatus, statuses};
use crate::node::Address;

/// How long a node that has just been started may take to announce its member.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a joining member may take to get the state, which is small.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long one change of members may take.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a leader transfer may take, including a few retries. Clients are not served meanwhile.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The longest name of a member.
const MAX_NAME_BYTES: usize = 64;

/// Serializes the changes. Concurrent calls could give one id to two members, or remove two votes
/// where only one can be spared.
static OPERATION_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Why a change was not made, or is not finished.
#[derive(Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Nothing was done, because another member leads or is about to.
    NotLeader,
    /// This member lost its leadership during the change. The next leader can continue it.
    Deposed,
    /// The reason, and what to do.
    Final(String),
}

fn refused(reason: impl Into<String>) -> Refusal {
    Refusal::Final(reason.into())
}

/// The member that was changed, and the number of voters afterwards.
pub struct Changed {
    pub member: GroupMember,
    pub voters: u32,
}

/// Makes the node at `address` a member, under a new name.
///
/// # Errors
/// When the node cannot become a member, or has not caught up in time.
pub async fn add(
    state: &MemberState,
    dialer: &Dialer,
    name: &str,
    address: &str,
) -> Result<Changed, Refusal> {
    let _guard = OPERATION_LOCK.lock().await;
    let is_part = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if !(1..=MAX_NAME_BYTES).contains(&name.len()) || !name.bytes().all(is_part) {
        return Err(refused(format!(
            "{name:?} is not a valid member name: use 1 to {MAX_NAME_BYTES} letters, digits, dashes, \
             dots and underscores"
        )));
    }
    let address = address.parse::<Address>().map_err(|error| refused(error.to_string()))?;
    let (registry, address) = (state.registry(), address.to_string());
    let status = settled_status(state).await?;
    let group = registry.group();
    let known = group.iter().find(|member| member.name == name || member.address == address);
    if let Some(known) = known.filter(|known| known.name != name || known.address != address) {
        return Err(refused(format!("{} at {} is a member already", known.name, known.address)));
    }
    if known.is_none() && group.len() >= MAX_MEMBERS {
        return Err(refused(format!("there are {MAX_MEMBERS} members already: remove one first")));
    }
    let stage = stage(state, dialer, name, &address).await?;
    // A sole member may have moved. Record its address now, because a member of a larger group
    // starts only at its recorded address.
    if let Some(me) = registry.moved_self() {
        write(state, &status, vec![record_member(&me)]).await?;
    }
    let added = match (&stage.group, known) {
        // An earlier call has already brought it into the group.
        (Some(_), Some(known)) => known.clone(),
        (Some(group), None) if group.id == registry.record().group => {
            find_joining(state, name, &address).ok_or_else(|| {
                refused(format!(
                    "the node at {address} was a member before: stop it, empty its directory `placement`, \
                     start it again, and try again"
                ))
            })?
        }
        (Some(_), None) => {
            return Err(refused(format!("the node at {address} has a member of another cluster")));
        }
        (None, _) => allocate_id(state, &status, name, &address, stage.nonce).await?,
    };
    // Joining members have to find the initial members, whatever list they were started with.
    let unknown =
        registry.record().initial_members.iter().filter(|initial| initial.address.is_empty());
    let unknown: Vec<u64> = unknown.map(|initial| initial.id).collect();
    let initial_members =
        registry.initial_members().into_iter().filter(|initial| unknown.contains(&initial.id));
    let located: Vec<StateWrite> = initial_members.map(|initial| record_member(&initial)).collect();
    if !located.is_empty() {
        write(state, &status, located).await?;
    }
    admit(state, dialer, &added).await?;
    let voters = promote_learners(state, dialer).await?;
    tracing::info!(name, %address, id = added.id, voters, "a placement member was added");
    let now = registry.group().into_iter().find(|member| member.id == added.id);
    Ok(Changed { member: now.unwrap_or(added), voters })
}

/// Replaces the named member, which has lost its directory, with a member that has a new id.
/// Returns the old member and the new one.
///
/// # Errors
/// Why it was not replaced or the replacement is not finished, and what to do.
pub async fn replace(
    state: &MemberState,
    dialer: &Dialer,
    name: &str,
) -> Result<(GroupMember, GroupMember), Refusal> {
    let _guard = OPERATION_LOCK.lock().await;
    let (status, registry) = (settled_status(state).await?, state.registry());
    let mut of_name: Vec<GroupMember> =
        registry.group().into_iter().filter(|member| member.name == name).collect();
    of_name.sort_by_key(|member| member.id);
    // A member that was declared lost has left the group, but can be replaced too. Its replacement
    // stays a learner until a second one joins, so look past such a learner.
    let old = match of_name.first() {
        Some(first) if first.stands_by => registry.lost(name).or_else(|| Some(first.clone())),
        Some(first) => Some(first.clone()),
        None => registry.last_of(name),
    };
    let old = old.ok_or_else(|| unknown(state, name))?;
    let stage = stage(state, dialer, name, &old.address).await?;
    let added = match (&stage.group, of_name.last()) {
        // In an earlier call the joining member has already joined.
        (Some(_), Some(joined)) if joined.id != old.id => joined.clone(),
        (Some(_), _) => find_joining(state, name, &old.address).ok_or_else(|| {
            refused(format!(
                "{name} at {} has its directory and is a member: nothing is to be replaced",
                old.address
            ))
        })?,
        (None, _) => allocate_id(state, &status, name, &old.address, stage.nonce).await?,
    };
    admit(state, dialer, &added).await?;
    promote_learners(state, dialer).await?;
    tracing::info!(name, removed = old.id, added = added.id, "a placement member was replaced");
    Ok((old, added))
}

/// Removes the named member from the group.
///
/// # Errors
/// When the member is unknown, or the group cannot do without it.
pub async fn remove(state: &MemberState, dialer: &Dialer, name: &str) -> Result<Changed, Refusal> {
    let _guard = OPERATION_LOCK.lock().await;
    settled_status(state).await?;
    let registry = state.registry();
    let mut leaving = registry.group().into_iter().filter(|member| member.name == name).peekable();
    // An earlier call may have removed it.
    let last = leaving.peek().cloned().or_else(|| registry.last_of(name));
    let member = last.ok_or_else(|| unknown(state, name))?;
    for member in leaving {
        let (status, members) = probe_members(state, dialer).await?;
        let keep = |why| refused(format!("{name} cannot be removed: {why}"));
        let successor = voters::successor(&members, member.id).map_err(keep)?;
        if member.id == status.peer.id.0 {
            // A sole voter must promote a learner before it can transfer leadership.
            if let Some(successor) = successor.filter(|_| voters::voters(&members) == 1) {
                change(state, vec![PeerChange::AddVoter(location(successor))]).await?;
            }
            transfer_leader_to(state, None).await?;
            return Err(Refusal::NotLeader);
        }
        if let Some(successor) = successor {
            let (takes, gives) = (location(successor), location(member.id));
            change(state, vec![PeerChange::AddVoter(takes), PeerChange::AddLearner(gives)]).await?;
        }
        remove_learner(state, &member).await?;
    }
    let voters = promote_learners(state, dialer).await?;
    tracing::info!(name, id = member.id, voters, "a placement member was removed");
    Ok(Changed { member, voters })
}

/// Transfers leadership to the named member, or without a name to any other. Returns the named
/// member, or else this one, once this member no longer leads.
///
/// # Errors
/// When the member is unknown, has no vote, or does not take over in time.
pub async fn transfer_leader(state: &MemberState, name: Option<&str>) -> Result<Changed, Refusal> {
    let status = settled_status(state).await?;
    let (voters, members) = (voters(&status), state.registry().group());
    let Some(name) = name else {
        let member = members.into_iter().find(|member| member.id == status.peer.id.0);
        transfer_leader_to(state, None).await?;
        return Ok(Changed { member: member.unwrap_or_default(), voters });
    };
    let member = members.into_iter().find(|member| member.name == name);
    let member = member.ok_or_else(|| unknown(state, name))?;
    if member.stands_by {
        return Err(refused(format!("{name} cannot lead: it is a learner, and has no vote yet")));
    }
    if member.id != status.peer.id.0 {
        transfer_leader_to(state, Some(PeerId(member.id))).await?;
    }
    Ok(Changed { member, voters })
}

fn location(id: u64) -> PeerLocation {
    PeerLocation { peer: PeerId(id), store: store_of(MemberId(id)) }
}

fn voters(status: &RegionStatus) -> u32 {
    u32::try_from(voters::voters(&statuses(status))).unwrap_or(u32::MAX)
}

fn unknown(state: &MemberState, name: &str) -> Refusal {
    let names: Vec<String> =
        state.registry().group().into_iter().map(|member| member.name).collect();
    refused(format!("there is no member {name:?}; there are {}", names.join(", ")))
}

/// The group's status. Fails if this member is not the leader.
async fn leader_status(state: &MemberState) -> Result<RegionStatus, Refusal> {
    let status = state.store().status(REGION).await.map_err(|_| Refusal::Deposed)?;
    match status.role {
        ReplicaRole::Leader => Ok(status),
        _ => Err(Refusal::Deposed),
    }
}

/// Waits until no membership change is in flight, and returns the group's status.
async fn settled_status(state: &MemberState) -> Result<RegionStatus, Refusal> {
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    loop {
        let status = leader_status(state).await?;
        if !status.region.in_joint() {
            return Ok(status);
        }
        if Instant::now() >= deadline {
            return Err(refused("an earlier change of members is not finished; try again"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the settled status and the members. A member counts as responsive only if it answers a
/// probe now: it may have stopped since the leader last heard from it, and changing the voters
/// could then leave no majority.
async fn probe_members(
    state: &MemberState,
    dialer: &Dialer,
) -> Result<(RegionStatus, Vec<MemberStatus>), Refusal> {
    let group = state.registry().record().group;
    let asked = state.registry().others().into_iter().map(|other| async move {
        let stage = bootstrap::probe(dialer, &other.address, None).await?;
        stage.group.is_some_and(|found| found.id == group).then_some(other.id)
    });
    let present: Vec<u64> = join_all(asked).await.into_iter().flatten().collect();
    let status = settled_status(state).await?;
    let me = status.peer.id.0;
    let is_there = |id: u64| id == me || present.contains(&id);
    let members = statuses(&status).into_iter();
    let members = members.map(|member| MemberStatus {
        is_responsive: member.is_responsive && is_there(member.id),
        ..member
    });
    let members = members.collect();
    Ok((status, members))
}

/// Returns the stage of the node at `address`, and waits if the node is still starting.
async fn stage(
    state: &MemberState,
    dialer: &Dialer,
    name: &str,
    address: &str,
) -> Result<MemberStage, Refusal> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        leader_status(state).await?;
        let Some(stage) = bootstrap::probe(dialer, address, None).await else {
            return Err(refused(format!(
                "{name} at {address} does not respond; start it with an empty directory first"
            )));
        };
        if stage.name.is_empty() {
            return Err(refused(format!(
                "the node at {address} runs no placement member: start it with --roles placement,store"
            )));
        }
        if stage.group.is_some() || stage.nonce != 0 {
            return check_version(state, dialer, address).await?.map_or(Ok(stage), Err);
        }
        if Instant::now() >= deadline {
            return Err(refused(format!("{name} at {address} is still starting; try again")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns a refusal if the release of the node at `address` is older than the cluster version's
/// floor.
async fn check_version(
    state: &MemberState,
    dialer: &Dialer,
    address: &str,
) -> Result<Option<Refusal>, Refusal> {
    let responsive = sync_member(dialer, address).await;
    let responsive = responsive.map_err(|error| refused(format!("{error}; try again")))?;
    let floor = Versions::applied(state).await.floor;
    Ok((ClusterVersion::from_bits(responsive.latest) < floor).then(|| {
        refused(format!(
            "the node at {address} runs a release older than the cluster version: start it with \
             Esker {floor} or later"
        ))
    }))
}

async fn write(
    state: &MemberState,
    status: &RegionStatus,
    writes: Vec<StateWrite>,
) -> Result<(), Refusal> {
    state.write(writes, status.term.0).await.map_err(|_| Refusal::Deposed)
}

/// Finds a member that an earlier call gave an id, but did not add to the group.
fn find_joining(state: &MemberState, name: &str, address: &str) -> Option<GroupMember> {
    let joining = state.registry().joining_members().into_iter();
    joining
        .filter(|member| member.name == name && member.address == address)
        .max_by_key(|member| member.id)
}

/// Gives the joining member an id. A repeated call returns the same id.
async fn allocate_id(
    state: &MemberState,
    status: &RegionStatus,
    name: &str,
    address: &str,
    nonce: u64,
) -> Result<GroupMember, Refusal> {
    let later = state.registry().later();
    // An earlier call may have given this nonce an id under another name. The node may already use
    // that id, so keep it.
    let known = later.iter().find(|member| member.nonce == nonce);
    if let Some(known) = known.filter(|known| known.name == name && known.address == address) {
        return Ok(known.clone());
    }
    // Never reuse an id, because the joining member does not know the votes that were cast under
    // it.
    let initial_members =
        state.registry().record().initial_members.iter().map(|initial| initial.id);
    let peers = status.region.peers.iter().map(|peer| peer.id.0);
    let highest = initial_members.chain(peers).chain(later.iter().map(|m| m.id)).max().unwrap_or(0);
    let id = known.map_or(highest + 1, |known| known.id);
    let (name, address) = (name.to_owned(), address.to_owned());
    let member = GroupMember { id, name, nonce, address, stands_by: false };
    write(state, status, vec![record_member(&member)]).await?;
    Ok(member)
}

/// Adds a recorded member to the group. It replaces all others with its name: the lost member, and
/// earlier replacements that were lost before they became voters.
async fn admit(state: &MemberState, dialer: &Dialer, added: &GroupMember) -> Result<(), Refusal> {
    let is_new = leader_status(state).await?.region.peer(PeerId(added.id)).is_none();
    if is_new {
        change(state, vec![PeerChange::AddLearner(location(added.id))]).await?;
    }
    wait_caught_up(state, added.id).await?;
    // The floor may have risen before the joining member counted as a member.
    if is_new && let Some(refusal) = check_version(state, dialer, &added.address).await? {
        remove_learner(state, added).await?;
        return Err(refusal);
    }
    let group = state.registry().group().into_iter();
    let gone: Vec<GroupMember> =
        group.filter(|member| member.name == added.name && member.id != added.id).collect();
    let status = settled_status(state).await?;
    let role = |id: u64| status.region.peer(PeerId(id)).map(|peer| peer.role);
    let voters = gone.iter().filter(|gone| role(gone.id) == Some(Role::Voter));
    let mut swap: Vec<PeerChange> =
        voters.map(|gone| PeerChange::AddLearner(location(gone.id))).collect();
    if !swap.is_empty() && role(added.id) == Some(Role::Learner) {
        swap.push(PeerChange::AddVoter(location(added.id)));
    }
    if !swap.is_empty() {
        change(state, swap).await?;
    }
    for gone in gone {
        remove_learner(state, &gone).await?;
    }
    Ok(())
}

/// Removes a member that has no vote any more.
async fn remove_learner(state: &MemberState, member: &GroupMember) -> Result<(), Refusal> {
    let status = leader_status(state).await?;
    write(state, &status, vec![record_removal(member)]).await?;
    change(state, vec![PeerChange::Remove(location(member.id))]).await
}

/// Promotes the learners that should vote, and persists the membership. Returns the number of
/// voters.
async fn promote_learners(state: &MemberState, dialer: &Dialer) -> Result<u32, Refusal> {
    let (_, members) = probe_members(state, dialer).await?;
    let promoted = voters::promoted(&members);
    if !promoted.is_empty() {
        let changes = promoted.into_iter().map(|id| PeerChange::AddVoter(location(id)));
        change(state, changes.collect()).await?;
    }
    let status = settled_status(state).await?;
    // At its next start, the member reads the persisted membership to know how many others must
    // confirm its directory.
    state.persist().await.map_err(refused)?;
    Ok(voters(&status))
}

/// Carries out one change of members, and waits until it has taken effect.
async fn change(state: &MemberState, changes: Vec<PeerChange>) -> Result<(), Refusal> {
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    loop {
        let status = settled_status(state).await?;
        let admin = Admin::ChangePeers(changes.clone());
        let why = match state.store().admin(REGION, status.region.epoch, admin).await {
            Ok(_) => return wait_applied(state, status.region.epoch.conf_ver).await,
            Err(
                RequestError::NotLeader { .. }
                | RequestError::StaleCommand(_)
                | RequestError::Undetermined(_)
                | RequestError::Stopped { .. },
            ) => return Err(Refusal::Deposed),
            Err(
                error @ (RequestError::EpochNotMatch { .. }
                | RequestError::ServerIsBusy { .. }
                | RequestError::Change(ChangeError::Joint(_))),
            ) => error.to_string(),
            Err(error) => return Err(refused(format!("{error}; try again"))),
        };
        if Instant::now() >= deadline {
            return Err(refused(format!("{why}; try again")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the leader's status shows a membership newer than `conf_ver`. A change is
/// acknowledged before the region's worker has seen it.
async fn wait_applied(state: &MemberState, conf_ver: u64) -> Result<(), Refusal> {
    while leader_status(state).await?.region.epoch.conf_ver <= conf_ver {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Waits until the joining member holds what the leader had applied when the wait began.
async fn wait_caught_up(state: &MemberState, id: u64) -> Result<(), Refusal> {
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    let goal = leader_status(state).await?.applied;
    loop {
        let status = leader_status(state).await?;
        let progress = status.progress.iter().find(|progress| progress.peer.0 == id);
        if progress.is_some_and(|progress| progress.matched >= goal) {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(refused(format!(
                "the new member has not caught up within {} s; is its node running? try again",
                CATCH_UP_TIMEOUT.as_secs()
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Transfers leadership to the given member or to the best one, and waits until this member no
/// longer leads.
async fn transfer_leader_to(state: &MemberState, to: Option<PeerId>) -> Result<(), Refusal> {
    let deadline = Instant::now() + TRANSFER_TIMEOUT;
    loop {
        let Ok(status) = leader_status(state).await else { return Ok(()) };
        let admin = Admin::TransferLeader(to);
        let why = match state.store().admin(REGION, status.region.epoch, admin).await {
            // The transfer has begun. The next iteration sees whether it succeeded.
            Ok(_) => "no other member has taken the lead".to_owned(),
            Err(RequestError::NotLeader { .. }) => return Ok(()),
            Err(RequestError::Transfer { reason, .. }) => reason,
            Err(error) => error.to_string(),
        };
        if Instant::now() >= deadline {
            return Err(refused(format!("leadership cannot be transferred: {why}")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
