//! The slot for a node's placement member, which exists before the member has joined or bootstrapped
//! its group.
//!
//! The node serves its port from the start, so that members with empty directories can probe each
//! other. The placement driver's services are on the port too, and refuse requests until the
//! member's store is open.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use esker_model::ClusterVersion;
use esker_placement::{
    Leadership, MemberId, MemberInfo, Pairs, ReplicatedState, StateError, StateWrite,
};
use esker_rpc::channel::Dialer;
use esker_rpc::proto::esker::{GroupMember, MemberGroup, MemberMemory, MemberStage};
use futures_util::future::BoxFuture;
use tokio::sync::watch;

use super::bootstrap::GroupRecord;
use super::members::Members;
use super::registry::{is_newer_member, newest_member};
use super::stale_dir::SeenStamps;
use super::state::MemberState;
use crate::{Error, ErrorKind};

/// The member's directory is empty, but stores or clients ask for a cluster at its address.
#[derive(Debug, thiserror::Error)]
#[error(
    "the directory {directory} of this node's placement member is empty, although cluster {cluster} \
     is asked for at its address; put the directory back (is a disk not mounted?); if other members \
     run, list them in --join; if that cluster is abandoned, stop its stores and clients, remove \
     {directory}, and start again",
    directory = .path.display()
)]
pub(super) struct ClusterLost {
    path: std::path::PathBuf,
    /// The id of the cluster, or of its placement group if the request came from another member.
    pub(super) cluster: u64,
}

/// The state of this node's member, which may not be open yet.
pub struct MemberSlot {
    pub(super) members: Members,
    pub(super) dialer: Dialer,
    nonce: AtomicU64,
    /// Whether this node's store is in use, and so has belonged to a group.
    is_used: AtomicBool,
    /// The id of a cluster that a request named before this member was open; or 0.
    requested_cluster: AtomicU64,
    /// What the member's directory records about its group. It is used until the store is open.
    known: OnceLock<Known>,
    /// Whether an operator has declared all unresponsive members lost.
    is_last: AtomicBool,
    /// The other members' stamps that this one has seen. It is set when the directory is open.
    pub(super) seen_stamps: OnceLock<Arc<SeenStamps>>,
    state: OnceLock<Arc<MemberState>>,
    leadership: watch::Sender<Leadership>,
}

/// What a member's directory records about its group, available before the store is open.
pub struct Known {
    pub record: GroupRecord,
    /// The member's name.
    pub name: String,
    pub members: Vec<GroupMember>,
    /// The members that this one has declared lost.
    pub declared_lost: Vec<u64>,
    /// See [`newest_member`].
    pub newest_member: u64,
}

impl MemberSlot {
    /// Creates an empty slot. The member reaches the others with `dialer`.
    pub fn new(members: Members, dialer: Dialer) -> Self {
        debug_assert!(
            members.all.iter().any(|member| member.id == members.me),
            "the list includes this node"
        );
        MemberSlot {
            members,
            dialer,
            nonce: AtomicU64::new(0),
            is_used: AtomicBool::new(false),
            requested_cluster: AtomicU64::new(0),
            known: OnceLock::new(),
            is_last: AtomicBool::new(false),
            seen_stamps: OnceLock::new(),
            state: OnceLock::new(),
            leadership: watch::Sender::new(Leadership::default()),
        }
    }

    /// Sets what the directory records, so that the member can answer probes while its directory is
    /// checked.
    pub fn set_known(&self, known: Known) {
        let _ = self.known.set(known);
    }

    /// The member's group; `None` while its directory is empty.
    pub fn group(&self) -> Option<u64> {
        let of_state = self.state.get().map(|state| state.registry().record().group);
        of_state.or_else(|| self.known.get().map(|known| known.record.group))
    }

    /// The member's name. A member that waits to be added has none yet, and uses its address.
    pub fn name(&self) -> String {
        match (self.state.get(), self.known.get()) {
            (Some(state), _) => state.registry().me().1,
            (None, Some(known)) => known.name.clone(),
            (None, None) => self.members.name().to_owned(),
        }
    }

    /// The members, as far as this one knows them.
    pub fn known_members(&self) -> Vec<GroupMember> {
        match (self.state.get(), self.known.get()) {
            (Some(state), _) => state.registry().members(),
            (None, Some(known)) => known.members.clone(),
            (None, None) => self.members.group(),
        }
    }

    /// Whether a response comes from another current member: one that this member knows, or one
    /// that joined without its knowledge.
    pub fn is_other_member(&self, response: &MemberStage) -> bool {
        let newest = match (self.state.get(), self.known.get()) {
            (Some(state), _) => newest_member(state.store().engine()),
            (None, known) => known.map_or(0, |known| known.newest_member),
        };
        let is_known = || self.known_members().iter().any(|known| known.name == response.name);
        response.name != self.name()
            && response.group.as_ref().is_some_and(|group| Some(group.id) == self.group())
            && (is_newer_member(response, newest) || is_known())
    }

    /// The member's state, when its store is open.
    pub fn state(&self) -> Option<Arc<MemberState>> {
        self.state.get().cloned()
    }

    /// Lets the member open its store although no other member responds.
    pub fn declare_others_lost(&self) {
        self.is_last.store(true, Ordering::Release);
    }

    /// Whether an operator has declared that no other member will respond.
    pub fn is_last(&self) -> bool {
        self.is_last.load(Ordering::Acquire)
    }

    /// Whether the member with this durable state was declared lost.
    pub(super) fn is_declared_lost(&self, durable_state: &MemberMemory) -> bool {
        self.group() == Some(durable_state.group)
            && match self.state.get() {
                Some(state) => state.registry().is_declared_lost(durable_state.member),
                None => self
                    .known
                    .get()
                    .is_some_and(|known| known.declared_lost.contains(&durable_state.member)),
            }
    }

    /// Sets the stamps of the other members, with which this member answers their probes.
    pub fn set_seen_stamps(&self, seen_stamps: Arc<SeenStamps>) {
        let _ = self.seen_stamps.set(seen_stamps);
    }

    /// Records that the directory is empty. `lost` is a cluster that the member is known to have
    /// lost, and `is_used` is whether the node's store has data.
    pub fn mark_empty(&self, lost: Option<u64>, is_used: bool) {
        // A request may have named a cluster already.
        if let Some(lost) = lost {
            self.requested_cluster.store(lost, Ordering::Release);
        }
        self.is_used.store(is_used, Ordering::Release);
    }

    /// Announces the member to the others, with the nonce of its empty directory. They can then
    /// bootstrap a group with it, or add it to theirs.
    pub fn announce(&self, nonce: u64) {
        self.nonce.store(nonce, Ordering::Release);
    }

    /// The reason why the empty directory cannot belong to a new group, if there is one.
    pub fn lost(&self, directory: &Path) -> Option<Error> {
        if self.is_used.load(Ordering::Acquire) {
            let message = format!(
                "the directory {} of this node's placement member is empty, although the node's \
                 store is in use; put the directory back (is a disk not mounted?): no other member \
                 has the state",
                directory.display()
            );
            return Some(Error::new(ErrorKind::DataLoss, message));
        }
        let cluster = self.requested_cluster.load(Ordering::Acquire);
        let lost = ClusterLost { path: directory.to_owned(), cluster };
        (cluster != 0).then(|| Error::wrap(ErrorKind::DataLoss, lost))
    }

    /// Fills the slot with the open member, and forwards its leadership changes from now on.
    pub fn open(&self, state: Arc<MemberState>) {
        let mut leadership = state.leadership();
        let _ = self.state.set(state);
        self.nonce.store(0, Ordering::Release);
        let sender = self.leadership.clone();
        tokio::spawn(async move {
            loop {
                sender.send_replace(*leadership.borrow_and_update());
                if leadership.changed().await.is_err() {
                    return;
                }
            }
        });
    }

    pub(super) fn stage(&self) -> MemberStage {
        let group = match (self.state.get(), self.known.get()) {
            (Some(state), _) => {
                let registry = state.registry();
                let (id, initial, members) =
                    (registry.record().group, registry.initial_members(), registry.known());
                Some(MemberGroup { id, founders: initial, members })
            }
            (None, Some(Known { record, .. })) => {
                let initial: Vec<_> =
                    record.initial_members.iter().map(GroupMember::from).collect();
                Some(MemberGroup { id: record.group, founders: initial.clone(), members: initial })
            }
            (None, None) => None,
        };
        // Read the nonce first. It is written last, so the values below are then up to date.
        let nonce = self.nonce.load(Ordering::Acquire);
        let lost = self.is_used.load(Ordering::Acquire)
            || self.requested_cluster.load(Ordering::Acquire) != 0;
        MemberStage {
            name: self.name(),
            nonce,
            group,
            join: self.members.tag,
            lost,
            known: None,
            given_up: false,
        }
    }
}

impl ReplicatedState for MemberSlot {
    fn write(
        &self,
        writes: Vec<StateWrite>,
        term: u64,
    ) -> BoxFuture<'static, Result<(), StateError>> {
        match self.state.get() {
            Some(state) => state.write(writes, term),
            None => Box::pin(std::future::ready(Err(StateError::NotLeader { leader: None }))),
        }
    }

    fn scan(&self, prefix: Vec<u8>) -> BoxFuture<'static, Result<Pairs, StateError>> {
        match self.state.get() {
            Some(state) => state.scan(prefix),
            None => Box::pin(std::future::ready(Err(StateError::NotLeader { leader: None }))),
        }
    }

    fn scan_stale(&self, prefix: Vec<u8>) -> BoxFuture<'static, Result<Pairs, StateError>> {
        match self.state.get() {
            Some(state) => state.scan_stale(prefix),
            None => Box::pin(std::future::ready(Ok(Pairs::new()))),
        }
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    fn confirm(&self, term: u64, trusts_lease: bool) -> BoxFuture<'static, bool> {
        match self.state.get() {
            Some(state) => state.confirm(term, trusts_lease),
            None => Box::pin(std::future::ready(false)),
        }
    }

    fn lease(&self) -> Option<u64> {
        self.state.get()?.lease()
    }

    fn transfer_leadership(&self) -> BoxFuture<'static, ()> {
        match self.state.get() {
            Some(state) => state.transfer_leadership(),
            None => Box::pin(std::future::ready(())),
        }
    }

    fn seal(&self, floor: ClusterVersion) -> bool {
        self.state.get().is_some_and(|state| state.seal(floor))
    }

    fn heard_of_cluster(&self, cluster: u64) {
        if self.state.get().is_none() {
            self.requested_cluster.store(cluster, Ordering::Release);
        }
    }

    fn me(&self) -> MemberId {
        self.state.get().map_or(self.members.me, |state| state.me())
    }

    fn members(&self) -> Vec<MemberInfo> {
        self.state.get().map_or_else(|| self.members.all.clone(), |state| state.members())
    }
}
