//! Unsafe recovery of the placement driver, after the majority of its members is permanently lost.
//!
//! Without a majority there is no leader that could replace the lost members. An operator names
//! them, and one surviving member continues alone:
//!
//! 1. The survivor probes all other members, and refuses if any of them responds.
//! 2. If it was started after the loss, it stops waiting for the others to confirm its directory.
//! 3. Before the lost members are removed from the group, it appends two things to its log: ids,
//!    key space ids and timestamps beyond all that they may have issued; and the record that they
//!    were declared lost. A lost member that comes back after all learns of this, and does not
//!    start.
//!
//! The survivor is then the only member, and leads. `esker placement replace` brings the others
//! back.

use std::sync::Arc;
use std::time::Duration;

use esker_placement::state::PREFIX;
use esker_placement::{MemberId, ReplicatedState, skip_lost_windows};
use esker_raftstore::Mutation;
use esker_rpc::channel::Dialer;
use esker_rpc::proto::esker::GroupMember;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::bootstrap;
use super::ids::{REGION, store_of};
use super::join::MemberSlot;
use super::registry::declare_lost;
use super::state::{MemberState, mutation};

/// How long the member may take to open its store once it has stopped waiting for the others.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The surviving member, and the members that do not respond.
pub struct Survivor {
    pub name: String,
    pub silent: Vec<String>,
}

/// Makes this node's member continue without the members in `lost`, which must name all that do not
/// respond. Without `carry_out`, it only reports who they are. The call can be repeated after an
/// error.
///
/// # Errors
/// The reason why the member cannot continue alone, and what to do.
pub async fn recover(
    member: &MemberSlot,
    mut lost: Vec<String>,
    carry_out: bool,
) -> Result<Survivor, String> {
    static OPERATION_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _guard = OPERATION_LOCK.lock().await;
    let name = member.name();
    let (me, others): (Vec<GroupMember>, Vec<GroupMember>) =
        member.known_members().into_iter().partition(|known| known.name == name);
    let group = member.group().ok_or_else(|| {
        format!("the directory of {name} is empty; ask a member that still has its directory")
    })?;
    if member.state().is_some_and(|state| state.lease().is_some()) {
        return Err(format!("{name} leads the placement driver: nothing is to be recovered"));
    }
    let asked = others
        .iter()
        .map(|other| async move { (other, is_live(&member.dialer, other, group).await) });
    let (living, silent): (Vec<_>, Vec<_>) =
        join_all(asked).await.into_iter().partition(|(_, is_live)| *is_live);
    let votes = |known: &&GroupMember| !known.stands_by;
    let voters = others.iter().chain(&me).filter(votes).count();
    let responsive = living.iter().map(|(other, _)| *other).chain(&me).filter(votes).count();
    if responsive > voters / 2 {
        return Err(format!(
            "{responsive} of {voters} members respond, which is a majority: it elects a leader by itself"
        ));
    }
    let names = |of: Vec<(&GroupMember, bool)>| {
        of.into_iter().map(|(other, _)| other.name.clone()).collect::<Vec<_>>()
    };
    let (living, mut silent) = (names(living), names(silent));
    if !living.is_empty() {
        return Err(format!(
            "{} also responds, but only one member can continue: stop its node, ask again, then empty \
             its directory and let it join again with `esker placement replace`",
            living.join(", ")
        ));
    }
    // This member may have missed membership changes, so the group may live on in members that it
    // does not know.
    let listed = member.members.others();
    let stages = listed.iter().map(|other| bootstrap::probe(&member.dialer, &other.address, None));
    let mut stages = join_all(stages).await.into_iter().flatten();
    if let Some(other) = stages.find(|stage| member.is_other_member(stage)) {
        return Err(format!(
            "{} responds, and joined the group without the knowledge of {name}: ask that member, \
             or stop its node",
            other.name
        ));
    }
    if carry_out {
        silent.sort();
        lost.sort();
        if lost != silent {
            return Err(format!(
                "these members do not respond: {}; if all of them are permanently lost, name them with \
                 --lost; otherwise start the others",
                silent.join(", ")
            ));
        }
        member.declare_others_lost();
        let state = opened(member).await.ok_or_else(|| {
            let within = OPEN_TIMEOUT.as_secs();
            format!("{name} has not opened its directory within {within} s; look at its log")
        })?;
        force_single_member(&state).await?;
        tracing::warn!(name, lost = silent.join(","), "this placement member goes on alone");
    }
    Ok(Survivor { name, silent })
}

/// Whether the member responds, and still has its directory.
async fn is_live(dialer: &Dialer, other: &GroupMember, group: u64) -> bool {
    let stage = bootstrap::probe(dialer, &other.address, None).await;
    stage.is_some_and(|stage| {
        stage.name == other.name && stage.group.is_some_and(|found| found.id == group)
    })
}

async fn opened(member: &MemberSlot) -> Option<Arc<MemberState>> {
    let until = Instant::now() + OPEN_TIMEOUT;
    loop {
        if let Some(state) = member.state() {
            return Some(state);
        }
        if Instant::now() >= until {
            return None;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn force_single_member(state: &MemberState) -> Result<(), String> {
    let (store, me) = (state.store(), state.store().store_id());
    if state.registry().group().is_empty() {
        return Err("this member never got the group's data; ask another".to_owned());
    }
    // The unapplied end of the log may have raised the id and timestamp bounds. Apply it first, so
    // that the writes below do not lower them.
    store.apply_whole_log(REGION, &[me], &[me]).await.map_err(|error| error.to_string())?;
    let known = state.scan_stale(PREFIX.to_vec()).await.map_err(|error| error.to_string())?;
    let windows = skip_lost_windows(known, store.clock().wall_ms());
    let windows = windows.map_err(|error| error.to_string())?;
    // The log may also have added members.
    let group = state.registry().group();
    let lost = group.into_iter().filter(|member| store_of(MemberId(member.id)) != me);
    let declared_lost = lost.map(|member| declare_lost(member.id));
    let writes: Vec<Mutation> = windows.into_iter().chain(declared_lost).map(mutation).collect();
    let recovered = store.recover_region(REGION, &[me], &[me], &writes).await;
    recovered.map_err(|error| error.to_string())?;
    // At its next start, the member reads the persisted membership to know how many others must
    // confirm its directory.
    state.persist().await
}
