//! Starts a node's placement member: at once if it is in a group, or else when it has joined one.

use std::sync::Arc;

use esker_placement::ReplicatedState as _;
use esker_rpc::proto::esker::{GroupMember, MemberMemory};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::Starting;
use crate::Error;
use crate::node::health::Part;
use crate::node::{corruption, critical_task};
use crate::placement_member::bootstrap::{self, MemberIdentity, PendingMember};
use crate::placement_member::ids::is_member_store;
use crate::placement_member::join::{Known, MemberSlot};
use crate::placement_member::members::Members;
use crate::placement_member::stale_dir::{self, SeenStamps};
use crate::placement_member::state::{MemberDirectory, MemberStore};

/// The member's store while it is open. The shutdown takes it out.
pub(in crate::node) type SharedMember = Arc<Mutex<Option<RunningMember>>>;

/// A member's store, and the task that watches it for corruption.
pub(in crate::node) struct RunningMember {
    pub store: MemberStore,
    pub watch: JoinHandle<()>,
}

/// The placement member that is starting.
pub(super) struct StartingMember {
    pub members: Members,
    pub member: MemberDirectory,
    pub member_slot: Arc<MemberSlot>,
    /// Whether the store beside it is in use.
    pub is_used: bool,
    /// Whether another process may have known this node's address before it started.
    pub is_findable: bool,
    /// Receives an error that occurs after [`StartingMember::start`] has returned.
    pub failed: oneshot::Sender<Error>,
}

impl StartingMember {
    /// Starts the member. If its directory belongs to a group, this checks the directory with the
    /// other members, and returns when the member runs. Otherwise it returns at once, and a task
    /// starts the member when it has bootstrapped or joined a group. That may need an operator.
    pub async fn start(self, starting: &mut Starting) -> Result<(), Error> {
        let StartingMember { members, member, member_slot, is_used, is_findable, failed } = self;
        let open = opener(starting, member_slot.clone());
        let seen_stamps = Arc::new(SeenStamps::open(member.data())?);
        member_slot.set_seen_stamps(seen_stamps.clone());
        if let (Some(identity), Some(durable_state)) =
            (member.identity().cloned(), member.durable_state())
        {
            seen_stamps.set_group(identity.record.group);
            check_with_group(&member, &members, &member_slot, &identity, &durable_state).await?;
            return open(member, &members, &identity);
        }
        let folder = member.data().path().to_owned();
        let (nonce, lost) = bootstrap::nonce(member.data())?;
        member_slot.mark_empty(lost, is_used);
        let mut listen_until = Instant::now();
        if is_findable {
            // If the group has grown beyond this member, it works without it, and no store asks for
            // the cluster here. The group's leader still connects, which also reveals the loss.
            let slot = Arc::downgrade(&member_slot);
            starting.ingress.observe_unknown_stores(move |group, store| {
                if let Some(slot) = slot.upgrade().filter(|_| is_member_store(store)) {
                    slot.heard_of_cluster(group);
                }
            });
            listen_until += bootstrap::BOOTSTRAP_LISTEN_TIME;
        }
        let dialer = starting.dialer.clone();
        starting.tasks.push(critical_task::spawn("the placement member", async move {
            let members = &members;
            let directory = &folder;
            let candidate = PendingMember { members, dialer, nonce, directory, listen_until };
            // The member announces itself only after it has listened, because it may be the only
            // member that receives a request for an earlier group.
            let announce = async {
                tokio::time::sleep_until(listen_until).await;
                member_slot.announce(nonce);
                std::future::pending::<()>().await;
            };
            let settled = tokio::select! {
                settled = candidate.resolve(|| member_slot.lost(&folder)) => settled,
                () = announce => return,
            };
            let opened = settled.and_then(|identity| {
                seen_stamps.set_group(identity.record.group);
                open(member, members, &identity)
            });
            report(opened, failed);
        }));
        Ok(())
    }
}

/// Asks the other members whether this member's directory is an older copy.
async fn check_with_group(
    member: &MemberDirectory,
    members: &Members,
    member_slot: &Arc<MemberSlot>,
    identity: &MemberIdentity,
    durable_state: &MemberMemory,
) -> Result<(), Error> {
    let name = member.name(members).unwrap_or_else(|| members.name().to_owned());
    let group = member.group(members)?;
    member_slot.set_known(Known {
        record: identity.record.clone(),
        name: name.clone(),
        members: group.clone(),
        declared_lost: member.declared_lost(),
        newest_member: member.newest_member(),
    });
    // This wait delays nothing, because placement has no quorum without these members anyway.
    let is_other = |known: &GroupMember| known.id != identity.me.0 && known.name != name;
    let others: Vec<GroupMember> = group.into_iter().filter(is_other).collect();
    if !others.is_empty() {
        let needed = member.others_needed(members)?;
        let addresses = members.addresses_with(others);
        stale_dir::check(member_slot, addresses, durable_state, member.data().path(), needed)
            .await?;
    }
    Ok(())
}

/// Returns the function that opens the member's store once the member's identity is known.
fn opener(
    starting: &Starting,
    member_slot: Arc<MemberSlot>,
) -> impl FnOnce(MemberDirectory, &Members, &MemberIdentity) -> Result<(), Error> + Send + use<> {
    // The reference is weak, because the node may stop before the member opens.
    let (slot, ingress) = (Arc::downgrade(&starting.member), starting.ingress.clone());
    let (health, dialer) = (starting.health.clone(), starting.dialer.clone());
    move |member: MemberDirectory, members: &Members, identity: &MemberIdentity| {
        let folder = member.data().path().to_owned();
        let (store, state) =
            member.start(members, identity, &ingress, &dialer, critical_task::failure())?;
        let handle = state.store().clone();
        member_slot.open(state);
        let id = handle.store_id().0;
        let weak_slot = slot.clone();
        let watch = critical_task::spawn(
            "watching for corruption",
            corruption::watch(handle, folder, (health, Part::Placement), move || {
                ingress.remove(id);
                let member = weak_slot.upgrade().and_then(|slot| slot.lock().take());
                if let Some(member) = member {
                    member.store.stop();
                }
            }),
        );
        match slot.upgrade() {
            Some(slot) => *slot.lock() = Some(RunningMember { store, watch }),
            None => watch.abort(),
        }
        Ok(())
    }
}

/// Reports a member's failure to open to the node's start, or fails the node if the start is over.
fn report(opened: Result<(), Error>, failed: oneshot::Sender<Error>) {
    let Err(error) = opened else { return };
    tracing::error!("the placement member does not start: {error}");
    if let Err(error) = failed.send(error) {
        // The start has already returned, and the node must not run without its member.
        critical_task::fail("the placement member", error);
    }
}
