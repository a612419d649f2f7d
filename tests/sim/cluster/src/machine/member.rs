//! A placement member on a machine: an initial member, or one that an operator adds later.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use esker_engine::{DataDir, Kind};
use esker_model::StoreId;
use esker_node::placement_member::bootstrap::{
    self, GroupRecord, MemberIdentity, PendingMember, initial_group,
};
use esker_node::placement_member::ids::{member_of, store_of};
use esker_node::placement_member::join::MemberSlot;
use esker_node::placement_member::members::Members;
use esker_node::placement_member::registry::MemberRegistry;
use esker_node::placement_member::service::MembershipService;
use esker_node::placement_member::state::{MemberState, begin_member, store_config};
use esker_node::placement_member::store_link::ClientLink;
use esker_node::store::outbox::{RegionLeader, ReportSink};
use esker_placement::{MemberId, MemberInfo, PlacementConfig, PlacementServer, ReplicatedState};
use esker_raftstore::StoreConfig;
use esker_rpc::channel::Dialer;
use esker_rpc::proto::esker::founding_server::FoundingServer;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;
use tonic::service::Routes;

use super::{Machine, Node, options};
use crate::world::Environment;

/// Completes when the member has joined the group and knows its identity.
pub(super) type Joining = oneshot::Receiver<Result<Box<Joined>, String>>;

pub(super) struct Joined {
    data: DataDir,
    identity: MemberIdentity,
    members: Members,
    member_slot: Arc<MemberSlot>,
}

fn said(error: &dyn Display) -> String {
    error.to_string()
}

impl Machine {
    /// Starts the member. It comes up at once if it is an initial member, or was in the group before.
    pub(super) fn start_member(
        &mut self,
        env: &Environment,
        number: Option<u64>,
    ) -> Result<(), String> {
        let data = DataDir::open(&self.disk.path(), Kind::Member).map_err(|error| said(&error))?;
        let members = self.members(env, number);
        let dialer = Dialer::new(env.network.from(self.host));
        let member_slot = Arc::new(MemberSlot::new(members.clone(), dialer.clone()));
        self.serve_member(env, &member_slot, dialer.clone());
        let identity = match (data.ident(), number) {
            (Some(ident), _) => {
                let record = GroupRecord::read(&data).map_err(|error| said(&error))?;
                let record = record.ok_or("it does not know its group")?;
                MemberIdentity { me: member_of(StoreId(ident.store_id)), record }
            }
            (None, Some(number)) if !self.replaces => {
                let nonce = |member: &MemberInfo| (member.name.clone(), member.id.0);
                let nonces = members.all.iter().map(nonce).collect();
                MemberIdentity { me: MemberId(number), record: initial_group(&members, &nonces) }
            }
            (None, _) => return self.await_join(data, members, member_slot, dialer),
        };
        self.open_member(env, Joined { data, identity, members, member_slot })
    }

    fn members(&self, env: &Environment, number: Option<u64>) -> Members {
        let infos = env.members.iter().zip(1..).map(|(address, id)| MemberInfo {
            id: MemberId(id),
            name: format!("member{id}"),
            address: address.clone(),
        });
        let mut all: Vec<MemberInfo> = infos.collect();
        let me = MemberId(number.unwrap_or(0));
        if number.is_none() {
            let (name, address) = (self.address.clone(), self.address.clone());
            all.push(MemberInfo { id: me, name, address });
        }
        Members { me, all, tag: 1, may_move: false }
    }

    fn serve_member(&mut self, env: &Environment, member_slot: &Arc<MemberSlot>, dialer: Dialer) {
        let mut config = PlacementConfig::new(member_slot.name());
        config.dialer = dialer.clone();
        let link = ClientLink::new(dialer);
        config.store_link = Some(Arc::new(link.clone()));
        config.schedule.gc_life_time_ms = crate::safe_points::LIFE_TIME.as_millis() as u64;
        config.schedule.leader_cooldown_ms = 2_000;
        config.schedule.stores.disconnected_after_ms = 4_000;
        config.schedule.stores.down_after_ms = 6_000;
        let state: Arc<dyn ReplicatedState> = member_slot.clone();
        let server = PlacementServer::new(config, state, self.clock.clone());
        let routes = Routes::new(server.pd_service())
            .add_service(server.members_service())
            .add_service(server.upgrade_service())
            .add_service(server.backup_service())
            .add_service(server.keyspace_service())
            .add_service(server.admin_service())
            .add_service(FoundingServer::new(MembershipService(Some(member_slot.clone()))));
        self.serve(env, routes);
        self.tasks.spawn(server.collect_garbage(link));
        let (running, journal, host) = (server.run(), env.journal.clone(), self.host);
        self.tasks.spawn(async move {
            if let Err(error) = running.await {
                journal.violated("placement's state can be read", format!("{host}: {error}"));
            }
        });
    }

    /// Waits until an operator adds the member, or has it replace the one that was here.
    fn await_join(
        &mut self,
        data: DataDir,
        members: Members,
        member_slot: Arc<MemberSlot>,
        dialer: Dialer,
    ) -> Result<(), String> {
        let (nonce, _) = bootstrap::nonce(&data).map_err(|error| said(&error))?;
        member_slot.announce(nonce);
        let (sender, joined) = oneshot::channel();
        self.tasks.spawn(async move {
            let directory = data.path().to_owned();
            let candidate = PendingMember {
                members: &members,
                dialer,
                nonce,
                directory: &directory,
                listen_until: Instant::now(),
            };
            let settled = candidate.resolve(|| None).await;
            let joined = settled.map_err(|error| said(&error));
            let _ = sender.send(
                joined.map(|identity| Box::new(Joined { data, identity, members, member_slot })),
            );
        });
        self.node = Node::Joining(joined);
        Ok(())
    }

    /// Opens the member if it has joined the group.
    pub(super) fn join(&mut self, env: &Environment) -> Result<(), String> {
        let Node::Joining(joined) = &mut self.node else { return Ok(()) };
        match joined.try_recv() {
            Ok(joined) => self.open_member(env, *joined?),
            Err(oneshot::error::TryRecvError::Empty) => Ok(()),
            Err(oneshot::error::TryRecvError::Closed) => Err("it panicked".into()),
        }
    }

    fn open_member(&mut self, env: &Environment, joined: Joined) -> Result<(), String> {
        let Joined { mut data, identity, members, member_slot } = joined;
        let engines = data.open_engines(&options()).map_err(|error| said(&error))?;
        begin_member(&mut data, &engines, &identity).map_err(|error| said(&error))?;
        let MemberIdentity { me, record } = identity;
        let registry = Arc::new(MemberRegistry::new(members, record));
        let (leaders, leader) = watch::channel(RegionLeader::default());
        let config = StoreConfig {
            log_gc_interval: Duration::from_secs(1),
            flush_after: Duration::from_secs(4),
            flush_files_after: Duration::from_secs(2),
            ..store_config()
        };
        let report_sink = ReportSink::Member(leaders);
        let on = self
            .open_parts(env, store_of(me), data, engines, report_sink, config)
            .map_err(|error| said(&error))?;
        registry.open(on.store.handle.clone());
        let state = MemberState::new(on.store.handle.clone(), registry, leader).on_one_thread();
        member_slot.open(Arc::new(state));
        self.replaces = false;
        env.journal.trace(self.host, format_args!("is placement member {me}"));
        self.node = Node::On(on);
        Ok(())
    }
}
