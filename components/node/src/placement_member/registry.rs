//! The member registry: the ids, names and addresses of the placement driver's members.
//!
//! The registry has three sources: the replicated state, which records the members that joined
//! later; the [`GroupRecord`] in this node's directory; and this node's member list. A recorded
//! address overrides the list, so a node can start with a different `--join` after membership
//! changes. The exceptions are members that share a process, and a sole member. They may move with
//! each start, so their address comes from the list.

use std::sync::Arc;
use std::time::Instant;

use arc_swap::ArcSwapOption;
use esker_common::repeat::Repeated;
use esker_engine::{Cf, KvEngine, KvSnapshot};
use esker_model::{Region, Role, StoreId};
use esker_placement::{MemberId, MemberInfo, Pairs, StateError, StateWrite};
use esker_raftstore::StoreHandle;
use esker_raftstore::state::{RegionState, region_state};
use esker_rpc::proto::esker::{GroupMember, MemberStage};
use parking_lot::Mutex;
use prost::Message as _;

use super::bootstrap::GroupRecord;
use super::ids::{REGION, member_of};
use super::members::Members;

/// The key prefix of the records of members that joined later, by id. The records lie beside the
/// placement driver's own keys.
const LATER_MEMBERS: &[u8] = b"members/";
/// The key prefix of the records of members that were declared lost.
const DECLARED_LOST: &[u8] = b"given-up/";
const FORMAT: u8 = 1;

/// The sources of a member's name and address.
pub struct Sources<'a> {
    pub members: &'a Members,
    pub record: &'a GroupRecord,
    /// The replicated state, if it is open.
    pub kv: Option<&'a KvEngine>,
    /// The id that this node's member has.
    pub me: MemberId,
}

impl Sources<'_> {
    /// Looks up a member, which may have left the group.
    pub fn member(&self, id: MemberId) -> Option<GroupMember> {
        Some(self.located(self.recorded(id)?))
    }

    /// Looks up a member exactly as it was recorded, possibly without an address.
    pub fn recorded(&self, id: MemberId) -> Option<GroupMember> {
        let stored =
            self.kv.and_then(|kv| kv.get(Cf::Default, &later_member_key(id.0)).ok().flatten());
        stored.and_then(|stored| read_member(&stored)).or_else(|| {
            let mut known = self.record.initial_members.iter().chain(&self.record.later);
            known.find(|known| known.id == id.0).map(GroupMember::from)
        })
    }

    /// The members that are peers of `region`.
    pub fn group(&self, region: &Region) -> Vec<GroupMember> {
        let statuses = region.peers.iter().filter_map(|peer| {
            let member = self.member(MemberId(peer.id.0))?;
            Some(GroupMember { stands_by: peer.role == Role::Learner, ..member })
        });
        statuses.collect()
    }

    fn located(&self, member: GroupMember) -> GroupMember {
        let listed = self.members.address(&member.name);
        let address = match listed {
            _ if member.id == self.me.0 => self.members.own_address().to_owned(),
            Some(listed) if self.members.may_move || member.address.is_empty() => listed.to_owned(),
            _ => member.address,
        };
        GroupMember { address, ..member }
    }
}

/// Converts a member to the placement driver's type.
pub fn info(member: GroupMember) -> MemberInfo {
    MemberInfo { id: MemberId(member.id), name: member.name, address: member.address }
}

/// The members, as far as this member has applied their changes.
pub struct MemberRegistry {
    members: Members,
    record: GroupRecord,
    /// Set while the member's store runs.
    store: ArcSwapOption<StoreHandle>,
    /// The members when this one last belonged to the group. Clients that still ask it find the
    /// others from this list.
    last: Mutex<Vec<GroupMember>>,
    /// The members that the others last reported. This member may have missed their records, and
    /// needs their addresses to catch up.
    reported: Mutex<Vec<GroupMember>>,
}

impl MemberRegistry {
    pub fn new(members: Members, record: GroupRecord) -> Self {
        let (last, reported) = Default::default();
        MemberRegistry { members, record, store: ArcSwapOption::empty(), last, reported }
    }

    /// The members of this node's configuration.
    pub fn listed(&self) -> &Members {
        &self.members
    }

    pub fn set_reported(&self, members: Vec<GroupMember>) {
        *self.reported.lock() = members;
    }

    /// This member, if it has moved since it was recorded, as a sole member may.
    pub fn moved_self(&self) -> Option<GroupMember> {
        self.with_sources(|known| {
            let recorded = known.recorded(known.me)?;
            let has_moved =
                !recorded.address.is_empty() && recorded.address != self.members.own_address();
            has_moved.then(|| known.located(recorded))
        })
    }

    /// Attaches the member's running store.
    pub fn open(&self, store: StoreHandle) {
        let state = region_state(store.engine(), REGION);
        self.store.store(Some(Arc::new(store)));
        // The member left the group before this start. The region's tombstone still lists the
        // members of that time.
        if let Ok(Some(RegionState::Tombstone { region, .. })) = state {
            *self.last.lock() = self.with_sources(|known| known.group(&region));
        }
    }

    /// Releases the store.
    pub fn close(&self) {
        self.store.store(None);
    }

    pub fn store(&self) -> Option<Arc<StoreHandle>> {
        self.store.load_full()
    }

    fn with_sources<T>(&self, with_sources: impl FnOnce(&Sources<'_>) -> T) -> T {
        let store = self.store();
        with_sources(&Sources {
            members: &self.members,
            record: &self.record,
            kv: store.as_ref().map(|store| store.engine()),
            me: store.as_ref().map_or(self.members.me, |store| member_of(store.store_id())),
        })
    }

    /// The id of this node's member, and its name.
    pub fn me(&self) -> (MemberId, String) {
        self.with_sources(|known| {
            let name = known.member(known.me).map(|me| me.name);
            (known.me, name.unwrap_or_else(|| self.members.name().to_owned()))
        })
    }

    /// The current members of the group. It is empty until this member has received the group's
    /// data.
    pub fn group(&self) -> Vec<GroupMember> {
        let region = self.store().and_then(|store| store.delegates().get(REGION));
        let region = region.map(|region| region.descriptor());
        region.map_or_else(Vec::new, |region| self.with_sources(|known| known.group(&region)))
    }

    /// The initial members, including those that have left the group.
    pub fn initial_members(&self) -> Vec<GroupMember> {
        let ids = self.record.initial_members.iter().map(|initial| MemberId(initial.id));
        self.with_sources(|known| ids.filter_map(|id| known.member(id)).collect())
    }

    /// Joining members that were given an id, and are not in the group yet.
    pub fn joining_members(&self) -> Vec<GroupMember> {
        let (group, initial_members) = (self.group(), &self.record.initial_members);
        let is_joining = |later: &GroupMember| {
            later.nonce != 0
                && initial_members.iter().all(|initial| initial.id != later.id)
                // One with a lower id than the current member of its name was lost before it
                // joined.
                && group.iter().all(|member| member.name != later.name || member.id < later.id)
                && !self.is_declared_lost(later.id)
        };
        self.later().into_iter().filter(is_joining).collect()
    }

    /// The current members and the joining ones.
    pub fn known(&self) -> Vec<GroupMember> {
        self.group().into_iter().chain(self.joining_members()).collect()
    }

    /// The newest member with this name, even if it has left the group.
    pub fn last_of(&self, name: &str) -> Option<GroupMember> {
        self.all_named(name).max_by_key(|known| known.id)
    }

    /// The last member of this name that was declared lost.
    pub fn lost(&self, name: &str) -> Option<GroupMember> {
        self.all_named(name)
            .filter(|known| self.is_declared_lost(known.id))
            .max_by_key(|known| known.id)
    }

    fn all_named(&self, name: &str) -> impl Iterator<Item = GroupMember> {
        let known = self.initial_members().into_iter().chain(self.later());
        known.filter(move |known| known.name == name)
    }

    /// Whether the member was declared lost in an unsafe recovery.
    pub fn is_declared_lost(&self, id: u64) -> bool {
        let Some(store) = self.store() else { return false };
        let record = store.engine().get(Cf::Default, &declared_lost_key(id));
        record.is_ok_and(|record| record.is_some())
    }

    /// Every member that was ever recorded in the replicated state.
    pub fn later(&self) -> Vec<GroupMember> {
        let Some(store) = self.store() else { return Vec::new() };
        let pairs = with_prefix(&store.engine().snapshot(), LATER_MEMBERS).unwrap_or_default();
        let stored = pairs.iter().filter_map(|(_, stored)| read_member(stored));
        self.with_sources(|known| stored.map(|member| known.located(member)).collect())
    }

    pub fn record(&self) -> &GroupRecord {
        &self.record
    }

    /// The best known list of members: the current group, or else the last known group, or else the
    /// configured list.
    pub fn members(&self) -> Vec<GroupMember> {
        let group = self.group();
        let mut last = self.last.lock();
        if !group.is_empty() {
            last.clone_from(&group);
        }
        if last.is_empty() { self.members.group() } else { last.clone() }
    }

    /// The [members](Self::members) other than this one.
    pub fn others(&self) -> Vec<GroupMember> {
        let (me, _) = self.me();
        self.members().into_iter().filter(|member| member.id != me.0).collect()
    }

    /// The address of a member's store.
    pub fn address_of_store(&self, store: StoreId) -> Option<String> {
        let id = member_of(store);
        let reported = || self.reported.lock().iter().find(|member| member.id == id.0).cloned();
        let member = self.with_sources(|known| known.member(id)).or_else(reported)?;
        Some(member.address).filter(|address| !address.is_empty())
    }
}

fn later_member_key(id: u64) -> Vec<u8> {
    [LATER_MEMBERS, &id.to_be_bytes()].concat()
}

/// The write that records a member in the replicated state: a member that joins later, or the
/// address of an initial one.
pub fn record_member(member: &GroupMember) -> StateWrite {
    let mut value = vec![FORMAT];
    value.extend(member.encode_to_vec());
    StateWrite::Put { key: later_member_key(member.id), value }
}

/// The write that records a member's removal. It clears the nonce, so that no directory can come
/// back under this id.
pub fn record_removal(member: &GroupMember) -> StateWrite {
    record_member(&GroupMember { nonce: 0, stands_by: false, ..member.clone() })
}

fn declared_lost_key(id: u64) -> Vec<u8> {
    [DECLARED_LOST, &id.to_be_bytes()].concat()
}

/// The write that declares a member lost.
pub fn declare_lost(id: u64) -> StateWrite {
    StateWrite::Put { key: declared_lost_key(id), value: vec![FORMAT] }
}

/// The ids of the members that were declared lost.
pub fn declared_lost(kv: &KvEngine) -> Vec<u64> {
    let pairs = with_prefix(&kv.snapshot(), DECLARED_LOST).unwrap_or_default();
    let id = |key: &[u8]| key.last_chunk().map(|id| u64::from_be_bytes(*id));
    pairs.iter().filter_map(|(key, _)| id(key)).collect()
}

/// The highest id of any current or former member that a directory knows. It is zero before the
/// directory has the group's data.
pub fn newest_member(kv: &KvEngine) -> u64 {
    let Ok(Some(RegionState::Normal(region))) = region_state(kv, REGION) else { return 0 };
    let records = with_prefix(&kv.snapshot(), LATER_MEMBERS).unwrap_or_default();
    let recorded = records.iter().filter_map(|(_, stored)| read_member(stored));
    let removed = recorded.filter(|member| member.nonce == 0).map(|member| member.id);
    region.peers.iter().map(|peer| peer.id.0).chain(removed).max().unwrap_or(0)
}

/// Whether a response comes from a member that joined after `newest`, the [`newest_member`] of a
/// directory. This tells an unknown new member from a former one.
pub fn is_newer_member(response: &MemberStage, newest: u64) -> bool {
    let mut members = response.group.iter().flat_map(|group| &group.members);
    members.any(|member| member.name == response.name && member.id > newest)
}

fn read_member(stored: &[u8]) -> Option<GroupMember> {
    match stored.split_first() {
        Some((&FORMAT, encoded)) => GroupMember::decode(encoded).ok(),
        _ => None,
    }
}

/// All pairs whose keys begin with `prefix`.
pub fn with_prefix(kv: &KvSnapshot, prefix: &[u8]) -> Result<Pairs, StateError> {
    let failed = |error: esker_engine::EngineError| {
        log_fault(&error);
        StateError::Unknown
    };
    let mut iter = kv.iter(Cf::Default, prefix, None);
    iter.seek_to_first();
    let mut pairs = Vec::new();
    while iter.valid().map_err(failed)? && iter.key().starts_with(prefix) {
        pairs.push((iter.key().to_vec(), iter.value().to_vec()));
        iter.next();
    }
    Ok(pairs)
}

/// Logs a fault with rate limiting, because every call of the placement driver may meet the same
/// fault.
pub fn log_fault(fault: &dyn std::fmt::Display) {
    static FAULTS: Mutex<Repeated> = Mutex::new(Repeated::new());
    if let Some(times) = FAULTS.lock().failed(Instant::now()) {
        tracing::error!(times, "placement state: {fault}");
    }
}
