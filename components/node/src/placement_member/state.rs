//! The placement driver's replicated state: one region, never split, on a store of
//! its own beside the data.
//!
//! [`super::registry`] lists the members, and [`super::bootstrap`] forms the group. The module
//! `membership` adds, removes and replaces members, and `unsafe_recovery` handles the loss of a
//! majority.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use esker_common::repeat::Repeated;
use esker_engine::{Cf, DataDir, EngineOptions, Engines, Ident, Kind, Stamp};
use esker_model::{
    ClusterVersion, Epoch, FeatureGate, KeyRange, Peer, PeerId, Region, Role, StoreId, Term,
};
use esker_placement::{
    Leadership, MemberId, MemberInfo, Pairs, ReplicatedState, StateError, StateWrite,
};
use esker_raftstore::state::{RegionState, bootstrap_region, region_state};
use esker_raftstore::{
    Admin, FailureLatch, Mutation, ReadMode, RequestContext, RequestError, StoreConfig, StoreHandle,
};
use esker_rpc::address::Address;
use esker_rpc::channel::Dialer;
use esker_rpc::proto::esker::{GroupMember, MemberMemory};
use esker_rpc::transport::DEFAULT_SNAPSHOT_BYTES_PER_SECOND;
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::bootstrap::{GroupRecord, MEMBERS, MemberIdentity};
use super::ids::{REGION, member_of, store_of};
use super::members::Members;
use super::registry::{
    MemberRegistry, Sources, declared_lost, info, log_fault, newest_member, with_prefix,
};
use super::stale_dir;
use crate::node::descriptors::Share;
use crate::store::addresses::MemberAddresses;
use crate::store::assembly::{OpenStore, StoreOptions};
use crate::store::divergence;
use crate::store::local_transport::LocalTransport;
use crate::store::outbox::{RegionLeader, ReportSink};
use crate::store::raft_ingress::RaftIngress;
use crate::{Error, ErrorKind};

/// Half of a data store's timeout, because no region can be looked up while placement has no
/// leader. The group has little traffic, so the short timeout is safe.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);

/// The configuration of a member's store.
pub fn store_config() -> StoreConfig {
    StoreConfig {
        // This gate never advances. Placement's leader decides for each read whether a quorum can
        // confirm it.
        features: FeatureGate::new(ClusterVersion::V0_2),
        // The lease can be as long as the election timeout, because no setting changes that for
        // members.
        max_lease: ELECTION_TIMEOUT,
        workers: 1,
        apply_workers: 1,
        election_timeout: ELECTION_TIMEOUT,
        heartbeat_interval: HEARTBEAT_INTERVAL,
        ..StoreConfig::default()
    }
}

/// A running member's store.
pub struct MemberStore {
    store: OpenStore,
    _directory: DataDir,
    registry: Arc<MemberRegistry>,
    /// Tasks that end with the store.
    _tasks: JoinSet<()>,
}

/// A member's directory that is open and checked, but not in use yet.
pub struct MemberDirectory {
    data: DataDir,
    engines: Engines,
    /// The member's id and group, unless the directory is empty.
    identity: Option<MemberIdentity>,
}

impl MemberDirectory {
    /// Opens the directory.
    ///
    /// # Errors
    /// When the directory cannot be used, is incomplete, or is another member's.
    pub fn open(directory: &Path, members: &Members, share: Share) -> Result<Self, Error> {
        let data = divergence::check(DataDir::open(directory, Kind::Member)?)?;
        let options = EngineOptions {
            block_cache_bytes: 16 << 20,
            write_buffer_bytes: 8 << 20,
            log_write_buffer_bytes: 16 << 20,
            max_open_files: share.engine_files,
            ..EngineOptions::default()
        };
        let engines = data.open_engines(&options)?;
        let identity = match data.ident() {
            None => None,
            Some(ident) => {
                let mut record = GroupRecord::read(&data)?
                    .filter(|record| record.group == ident.cluster_id)
                    .ok_or_else(|| {
                        Error::unusable_record(
                            directory.join(MEMBERS),
                            "it is missing, or of another group; put it back",
                        )
                    })?;
                let me = member_of(StoreId(ident.store_id));
                // Release 0.1.0 did not record the initial members' addresses, and members that may
                // move have none recorded. In both cases this node's list supplies them.
                if record.needs_list(me) {
                    if record.join != members.tag {
                        return Err(Error::other_members(directory));
                    }
                    if !members.may_move {
                        record.locate(members);
                        record.write(&data)?;
                    }
                }
                Some(MemberIdentity { me, record })
            }
        };
        let directory = MemberDirectory { data, engines, identity };
        directory.check_address(members)?;
        Ok(directory)
    }

    /// Refuses the directory of a member that the others know at another address.
    fn check_address(&self, members: &Members) -> Result<(), Error> {
        let Some(MemberIdentity { me, record }) = &self.identity else { return Ok(()) };
        let known = Sources { members, record, kv: Some(&self.engines.kv), me: *me };
        // A member that has not received the group's data yet may have no record of itself.
        let Some(found) = known.recorded(*me).filter(|found| !found.address.is_empty()) else {
            return Ok(());
        };
        // Releases up to 0.2.0 could record a member at 0.0.0.0, which reaches its port on any
        // address of the machine.
        let port = |text: &str| text.parse::<Address>().ok().map(|address| address.port());
        let is_wildcard = found.address.parse::<Address>().is_ok_and(|it| it.is_unspecified());
        if found.address == members.own_address()
            || is_wildcard && port(&found.address) == port(members.own_address())
            || self.group(members)?.len() == 1
        {
            return Ok(());
        }
        let message = format!(
            "{} is the directory of member {} at {}, and this node is {}: give each member its own \
             directory and address back; to move a member, add one at the new address with `esker placement \
             add`, and remove the old one",
            self.data.path().display(),
            found.name,
            found.address,
            members.own_address()
        );
        Err(Error::new(ErrorKind::IdentityMismatch, message))
    }

    /// The members of the group as this directory records them, or the configured members if it
    /// records none.
    pub fn group(&self, members: &Members) -> Result<Vec<GroupMember>, Error> {
        let region = region_state(&self.engines.kv, REGION)?;
        Ok(match (&self.identity, region) {
            (Some(MemberIdentity { me, record }), Some(RegionState::Normal(region))) => {
                Sources { members, record, kv: Some(&self.engines.kv), me: *me }.group(&region)
            }
            _ => members.group(),
        })
    }

    /// The member's name, if the directory was used.
    pub fn name(&self, members: &Members) -> Option<String> {
        let MemberIdentity { me, record } = self.identity.as_ref()?;
        let known = Sources { members, record, kv: Some(&self.engines.kv), me: *me };
        Some(known.member(*me)?.name)
    }

    /// The stamp that the member reports to the others, if the directory was used.
    pub fn durable_state(&self) -> Option<MemberMemory> {
        let (group, stamp) = (self.identity.as_ref()?.record.group, self.data.stamp()?);
        Some(durable_state(group, &stamp, self.engines.log.sequence()))
    }

    /// The member's id and group, if its directory knows them.
    pub fn identity(&self) -> Option<&MemberIdentity> {
        self.identity.as_ref()
    }

    pub fn data(&self) -> &DataDir {
        &self.data
    }

    /// The ids of the members that were declared lost.
    pub fn declared_lost(&self) -> Vec<u64> {
        declared_lost(&self.engines.kv)
    }

    /// See [`newest_member`].
    pub fn newest_member(&self) -> u64 {
        newest_member(&self.engines.kv)
    }

    /// How many other members this one needs for a majority, according to its directory.
    pub fn others_needed(&self, members: &Members) -> Result<usize, Error> {
        Ok(match region_state(&self.engines.kv, REGION)? {
            Some(RegionState::Normal(region)) => {
                region.peers.iter().filter(|peer| peer.role != Role::Learner).count() / 2
            }
            // The member was removed, and has no vote any more.
            Some(RegionState::Tombstone { .. }) => 0,
            // The member has not received the group's data yet.
            None => members.all.len() / 2,
        })
    }

    /// Starts the member's store under `identity`. From then on it sends Raft messages.
    pub fn start(
        mut self,
        members: &Members,
        identity: &MemberIdentity,
        ingress: &RaftIngress,
        dialer: &Dialer,
        failure: FailureLatch,
    ) -> Result<(MemberStore, Arc<MemberState>), Error> {
        let record = &identity.record;
        let me = store_of(identity.me);
        let stamp = begin_member(&mut self.data, &self.engines, identity)?;
        super::bootstrap::remove_nonce(&self.data)?;
        let registry = Arc::new(MemberRegistry::new(members.clone(), record.clone()));
        let (leaders, leader) = watch::channel(RegionLeader::default());
        let last_leader = leaders.clone();
        let store_options = StoreOptions {
            max_lanes: 1,
            store: me,
            cluster: record.group,
            config: StoreConfig { failure, ..store_config() },
            snapshot_rate: DEFAULT_SNAPSHOT_BYTES_PER_SECOND,
            addresses: Arc::new(MemberAddresses(registry.clone(), dialer.clone())),
            report_sink: ReportSink::Member(leaders),
            local_transport: LocalTransport::default(),
        };
        let store = OpenStore::open(store_options, &self.data, self.engines, ingress)?;
        let handle = store.handle().clone();
        registry.open(handle.clone());
        let (group, reported) = (record.group, registry.clone());
        let mut tasks = JoinSet::new();
        tasks.spawn(log_when_removed(
            registry.clone(),
            record.is_initial_member(identity.me),
            self.data.path().to_owned(),
            last_leader,
        ));
        tasks.spawn(stale_dir::report_periodically(dialer.clone(), registry.clone(), move || {
            Some(durable_state(group, &stamp, reported.store()?.log_sequence()))
        }));
        let directory = Some(self.data.path().to_owned());
        let state = MemberState { directory, ..MemberState::new(handle, registry.clone(), leader) };
        let store = MemberStore { store, _directory: self.data, registry, _tasks: tasks };
        Ok((store, Arc::new(state)))
    }
}

/// Records a start in a member's directory. The first start also writes the member's identity and,
/// for an initial member, the group's region.
///
/// # Errors
/// When the disk fails.
pub fn begin_member(
    data: &mut DataDir,
    engines: &Engines,
    identity: &MemberIdentity,
) -> Result<Stamp, Error> {
    let (record, store) = (&identity.record, store_of(identity.me));
    if data.ident().is_none() {
        record.write(data)?;
        let ident = Ident { cluster_id: record.group, store_id: store.0 };
        data.bootstrap(ident, rand::random(), engines)?;
    }
    // An initial member that was never started has promised nothing, and may begin anew.
    if record.is_initial_member(identity.me) && !data.was_started() {
        bootstrap_region(&engines.kv, &engines.log, store, &first_region(record))?;
    }
    Ok(data.begin(engines)?)
}

impl MemberStore {
    pub fn handle(&self) -> &StoreHandle {
        self.store.handle()
    }

    /// Stops the store, and blocks until everything is on disk.
    pub fn stop(self) {
        // Connections to the other members end a little later, and ask for addresses until then.
        self.registry.close();
        self.store.stop();
    }
}

/// Logs an error periodically once this member has been removed from the group, because its
/// operator may not know. `was_member` is false for a member that has not received the group's data
/// yet. A removed member no longer learns who leads, so this also clears `last_leader`.
async fn log_when_removed(
    registry: Arc<MemberRegistry>,
    mut was_member: bool,
    folder: PathBuf,
    last_leader: watch::Sender<RegionLeader>,
) {
    const POLL_INTERVAL: Duration = Duration::from_secs(1);
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    let mut removed = Repeated::new();
    loop {
        ticks.tick().await;
        let Some(store) = registry.store() else { return };
        let is_member = store.delegates().get(REGION).is_some();
        drop(store);
        // This call also remembers the members, for after a removal.
        let members = registry.members();
        was_member |= is_member;
        if !was_member || is_member {
            continue;
        }
        last_leader.send_if_modified(|known| known.leader.take().is_some());
        if removed.failed(Instant::now()).is_some() {
            let members: Vec<_> = members.into_iter().map(|member| member.address).collect();
            tracing::error!(
                "this node is no longer a placement member, because {} was removed or replaced: stop \
                 it, remove {}, and start it again with a --join that lists the members, which were \
                 at {} last",
                registry.me().1,
                folder.display(),
                members.join(",")
            );
        }
    }
}

fn durable_state(group: u64, stamp: &Stamp, log_sequence: u64) -> MemberMemory {
    MemberMemory {
        group,
        member: member_of(StoreId(stamp.owner.store_id)).0,
        lineage: stamp.lineage,
        generation: stamp.generation,
        log_sequence,
    }
}

/// The region with which every initial member starts.
pub fn first_region(record: &GroupRecord) -> Region {
    Region {
        id: REGION,
        range: KeyRange::all(),
        epoch: Epoch::FIRST,
        peers: record
            .initial_members
            .iter()
            .map(|initial| Peer::voter(PeerId(initial.id), store_of(MemberId(initial.id))))
            .collect(),
    }
}

/// The replicated state for the placement driver.
pub struct MemberState {
    /// Shared with the returned futures, because a handle is slow to clone.
    store: Arc<StoreHandle>,
    registry: Arc<MemberRegistry>,
    leadership: watch::Receiver<Leadership>,
    /// Whether disk waits block the calling thread, as the simulator needs.
    on_one_thread: bool,
    /// The directory to seal. A simulated member has none.
    directory: Option<PathBuf>,
}

impl MemberState {
    /// Must be called within a runtime.
    pub fn new(
        store: StoreHandle,
        registry: Arc<MemberRegistry>,
        mut leaders: watch::Receiver<RegionLeader>,
    ) -> Self {
        let translate = |leader: &RegionLeader| Leadership {
            term: leader.term.0,
            leader: leader.leader.map(|peer| MemberId(peer.id.0)),
            is_self: leader.here,
        };
        let (sender, leadership) = watch::channel(translate(&leaders.borrow_and_update()));
        tokio::spawn(metrics::scoped(async move {
            while leaders.changed().await.is_ok() {
                sender.send_replace(translate(&leaders.borrow_and_update()));
            }
        }));
        MemberState {
            store: Arc::new(store),
            registry,
            leadership,
            on_one_thread: false,
            directory: None,
        }
    }

    /// Waits for the disk on the calling thread, for a simulator that has only one.
    #[cfg(feature = "simulation")]
    #[must_use]
    pub fn on_one_thread(self) -> Self {
        MemberState { on_one_thread: true, ..self }
    }

    /// Flushes the applied state to disk, so that the next start sees it before replaying the log.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn persist(&self) -> Result<(), String> {
        let engine = self.store.engine().clone();
        let persisted = if self.on_one_thread {
            engine.persist()
        } else {
            let persisting = tokio::task::spawn_blocking(move || engine.persist());
            persisting.await.map_err(|error| error.to_string())?
        };
        persisted.map_err(|error| error.to_string())
    }

    pub fn store(&self) -> &StoreHandle {
        &self.store
    }

    pub fn registry(&self) -> &MemberRegistry {
        &self.registry
    }

    /// A request context with the region's current epoch.
    ///
    /// # Errors
    /// When this member has no replica of the region: it has not received the data yet, or was
    /// replaced.
    fn context(&self) -> Result<RequestContext, StateError> {
        let region = self.store.delegates().get(REGION);
        let region = region.ok_or(StateError::NotLeader { leader: None })?.descriptor();
        Ok(RequestContext { epoch: region.epoch, ..RequestContext::default() })
    }
}

fn refused(error: RequestError) -> StateError {
    match error {
        // A temporary refusal is reported as an unknown outcome, so that the caller retries.
        // Nothing was written, so the caller's extra caution does no harm.
        RequestError::Undetermined(_)
        | RequestError::ServerIsBusy { .. }
        | RequestError::ReadIndexNotReady(_) => StateError::Unknown,
        RequestError::NotLeader { leader, .. } => {
            StateError::NotLeader { leader: leader.map(|peer| MemberId(peer.id.0)) }
        }
        RequestError::Stopped { .. } => StateError::NotLeader { leader: None },
        other => {
            // Every other refusal means that nothing was written. It is reported so that placement
            // ends its term.
            log_fault(&other);
            StateError::NotLeader { leader: None }
        }
    }
}

/// Converts a write of placement's state into a mutation of the region.
pub fn mutation(write: StateWrite) -> Mutation {
    match write {
        StateWrite::Put { key, value } => {
            Mutation::Put { cf: Cf::Default, key: key.into(), value: value.into() }
        }
        StateWrite::Delete { key } => Mutation::Delete { cf: Cf::Default, key: key.into() },
    }
}

impl ReplicatedState for MemberState {
    fn write(
        &self,
        writes: Vec<StateWrite>,
        term: u64,
    ) -> BoxFuture<'static, Result<(), StateError>> {
        let (store, context) = (self.store.clone(), self.context());
        let mutations = writes.into_iter().map(mutation).collect();
        Box::pin(async move {
            let context = RequestContext { term: Some(Term(term)), ..context? };
            store.write(REGION, context, mutations).await.map(|_| ()).map_err(refused)
        })
    }

    fn scan(&self, prefix: Vec<u8>) -> BoxFuture<'static, Result<Pairs, StateError>> {
        let (store, context) = (self.store.clone(), self.context());
        Box::pin(async move {
            let view = store.snapshot(REGION, context?).await.map_err(refused)?;
            with_prefix(view.uncounted(), &prefix)
        })
    }

    fn scan_stale(&self, prefix: Vec<u8>) -> BoxFuture<'static, Result<Pairs, StateError>> {
        let kv = self.store.engine().snapshot();
        Box::pin(async move { with_prefix(&kv, &prefix) })
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    fn me(&self) -> MemberId {
        member_of(self.store.store_id())
    }

    fn members(&self) -> Vec<MemberInfo> {
        self.registry.members().into_iter().map(info).collect()
    }

    fn lease(&self) -> Option<u64> {
        self.store.lease_term(REGION).map(|term| term.0)
    }

    fn confirm(&self, term: u64, trusts_lease: bool) -> BoxFuture<'static, bool> {
        let holder = self.store.leaseholder(REGION).filter(|holder| holder.term() == Term(term));
        let mode = if trusts_lease { ReadMode::Lease } else { ReadMode::Quorum };
        let confirmation = holder.map(|it| self.store.confirm(it, self.store.read_start_in(mode)));
        let store = self.store.clone();
        Box::pin(async move {
            let Some(confirmation) = confirmation else { return false };
            confirmation.wait(&store).await.is_ok()
        })
    }

    fn seal(&self, floor: ClusterVersion) -> bool {
        self.directory
            .as_deref()
            .is_none_or(|directory| crate::store::upgrade::seal(directory, floor))
    }

    fn transfer_leadership(&self) -> BoxFuture<'static, ()> {
        let (store, context) = (self.store.clone(), self.context());
        Box::pin(async move {
            let Ok(RequestContext { epoch, .. }) = context else { return };
            if let Err(error) = store.admin(REGION, epoch, Admin::TransferLeader(None)).await {
                tracing::debug!(%error, "no other placement member takes over yet");
            }
        })
    }
}
