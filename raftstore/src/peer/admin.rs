//! Admin requests to a peer: their validation, membership changes and leader transfers. Splits are
//! passed to [`crate::split`], merges to [`crate::merge`].

use bytes::Bytes;
use esker_model::{Epoch, PeerChange};
use esker_raft::{ConfChange, LeaveJoint, PeerId, Time, TransferError};

use super::{Lifecycle, Peer};
use crate::command::Body;
use crate::error::RequestError;
use crate::message::{Admin, AdminRequest, AdminResult, Reply, Waiters};
use crate::region;
use crate::store::shared::Shared;

impl Peer {
    pub fn on_admin(&mut self, now: Time, request: AdminRequest, shared: &Shared) {
        let AdminRequest { epoch, admin, reply, .. } = request;
        if let Err(error) = self.check_admin(epoch, &admin) {
            let _ = reply.send(Err(error));
            return;
        }
        // Tick first, because a quiescent leader's knowledge of its followers dates from its last
        // tick.
        self.group.tick(now);
        match admin {
            Admin::Split { keys, regions } => self.propose_split(now, keys, regions, reply),
            Admin::ChangePeers(changes) => match self.check_parts(&changes, &shared.delegates) {
                Ok(()) => self.change_peers(now, &changes, reply),
                Err(error) => drop(reply.send(Err(error.into()))),
            },
            Admin::Merge { into } => self.begin_merge(now, into, shared, reply),
            Admin::EndMerge(step) => self.end_merge(now, step, reply),
            Admin::TransferLeader(to) => {
                let _ = reply.send(self.transfer_leader(now, to));
            }
        }
    }

    fn check_admin(&self, epoch: Epoch, admin: &Admin) -> Result<(), RequestError> {
        self.check_here()?;
        if !self.is_leader() {
            return Err(self.not_leader());
        }
        // A transfer does not depend on the epoch, and a corrupt peer must be able to give up its
        // leadership.
        if matches!(admin, Admin::TransferLeader(_)) {
            return Ok(());
        }
        if self.lifecycle == Lifecycle::Corrupt || !self.leads() {
            return Err(self.not_leader());
        }
        if epoch != self.descriptor.epoch {
            return Err(RequestError::epoch_not_match(&self.descriptor));
        }
        if let Some(merge) = self.merge() {
            let reason = format!("it is being merged into region {}; try again", merge.into);
            return Err(RequestError::Merge { region: self.id, reason });
        }
        Ok(())
    }

    /// The result of a request that succeeds without changing the region.
    fn unchanged(&self) -> AdminResult {
        AdminResult { regions: vec![(*self.descriptor).clone()] }
    }

    pub(crate) fn change_peers(
        &mut self,
        now: Time,
        changes: &[PeerChange],
        reply: Reply<AdminResult>,
    ) {
        let change = if changes.is_empty() {
            if !self.group.configuration().is_joint() {
                let _ = reply.send(Ok(self.unchanged()));
                return;
            }
            ConfChange { steps: Vec::new(), leave: LeaveJoint::Auto, context: Bytes::new() }
        } else {
            // Tick to learn which followers respond, even if the region is quiescent.
            self.group.tick(now);
            let next = region::changed(&self.descriptor, changes);
            if let Err(error) = next.and_then(|next| self.check_witnesses(&next, changes)) {
                let _ = reply.send(Err(error.into()));
                return;
            }
            let command = self.command(Body::ChangePeers(changes.to_vec()));
            region::conf_change(changes, command.encode())
        };
        let outcome = self.group.propose_change(now, change);
        self.await_outcome(now, outcome, Waiters::Admin(reply));
    }

    fn transfer_leader(
        &mut self,
        now: Time,
        to: Option<PeerId>,
    ) -> Result<AdminResult, RequestError> {
        let refused = |reason| Err(RequestError::Transfer { region: self.id, reason });
        let last = self.group.last_index();
        let lacks_some = |peer: PeerId| {
            let mut progress = self.group.progress();
            progress.any(|(other, progress)| other == peer && progress.match_index < last)
        };
        if to.is_some_and(|to| self.health.paused_followers().contains(&to) && lacks_some(to)) {
            return refused("the disk there is full, so replication to it is paused".into());
        }
        if to.is_some_and(|to| self.group.configuration().is_witness(to)) {
            return refused("the replica there is a witness, which holds no data".into());
        }
        // Refuse a silent target, because the region would accept no writes until the transfer had
        // failed.
        let mut progress = self.group.progress();
        let silent = progress.find(|(peer, known)| Some(*peer) == to && !known.recently_active);
        if silent.is_some() {
            return refused("the replica there does not respond".into());
        }
        drop(progress);
        match self.group.transfer_leader(now, to) {
            Ok(_) => Ok(self.unchanged()),
            // The running transfer ends within an election timeout, and the request can then be
            // retried with the new leader.
            Err(error @ TransferError::InProgress { .. }) => {
                Err(RequestError::ServerIsBusy { reason: format!("region {}: {error}", self.id) })
            }
            Err(error) => refused(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use esker_engine::{EngineOptions, KvEngine, LogEngine, MemoryEnv};
    use esker_model::{
        Clock, KeyRange, NewRegion, Peer as PeerMeta, Region, RegionId, RegionReport, StoreId, Term,
    };

    use super::*;
    use crate::envelope::Envelope;
    use crate::message::{Event, RegionStatus, ReplicaRole};
    use crate::snapshot::RegionSnapshotSource;
    use crate::state::bootstrap_region;
    use crate::{Outbox, Parts, Store, StoreConfig};

    const STORE: StoreId = StoreId(1);

    struct Nowhere;

    impl Outbox for Nowhere {
        fn send(&self, _: Envelope) {}
        fn send_snapshot(&self, _: Envelope, _: RegionSnapshotSource) {}
        fn report_region(&self, _: RegionReport) {}
        fn report_split(&self, _: Vec<Region>) {}
        fn leadership(&self, _: RegionId, _: Term, _: Option<PeerMeta>, _: bool) {}
        fn knows_store(&self, _: StoreId) -> bool {
            true
        }
    }

    #[derive(Default)]
    struct Ticking(AtomicU64);

    impl Clock for Ticking {
        fn now(&self) -> Time {
            Time(self.0.load(Ordering::Relaxed))
        }

        fn wall_ms(&self) -> u64 {
            0
        }
    }

    /// A store with one region, of which it has the only peer.
    struct Alone {
        store: Store,
        clock: Arc<Ticking>,
        region: Region,
    }

    impl Alone {
        fn new() -> Self {
            let options = EngineOptions::in_memory(MemoryEnv::new());
            let kv = KvEngine::open(Path::new("/kv"), &options).expect("an engine");
            let log = LogEngine::open(Path::new("/log"), &options).expect("an engine");
            let peers = vec![PeerMeta::voter(PeerId(2), STORE)];
            let range = KeyRange::all();
            let region = Region { id: RegionId(1), range, epoch: Epoch::FIRST, peers };
            bootstrap_region(&kv, &log, STORE, &region).expect("a region");
            let clock = Arc::new(Ticking::default());
            let parts = Parts {
                store: STORE,
                kv,
                log,
                snapshots: "/snap".into(),
                config: StoreConfig { workers: 1, apply_workers: 1, ..StoreConfig::default() },
                outbox: Arc::new(Nowhere),
                clock: clock.clone(),
            };
            let mut alone = Alone { store: Store::open(parts).expect("a store"), clock, region };
            alone.run();
            assert_eq!(alone.status().role, ReplicaRole::Leader);
            alone
        }

        /// Runs the store for longer than any election takes.
        fn run(&mut self) {
            for _ in 0..100 {
                self.clock.0.fetch_add(50_000_000, Ordering::Relaxed);
                self.store.workers[0].turn(&*self.clock).expect("a turn");
                self.store.log_writer.turn().expect("a turn");
                self.store.appliers[0].turn().expect("a turn");
            }
        }

        fn status(&mut self) -> RegionStatus {
            let mut response = self.store.handle.status(self.region.id).start().expect("sent");
            self.run();
            response.try_recv().expect("a response").expect("the region is here")
        }

        fn ask(&mut self, admin: Admin) -> Result<AdminResult, RequestError> {
            let Region { id, epoch, .. } = self.region;
            let mut response = self.store.handle.admin(id, epoch, admin).start().expect("sent");
            self.run();
            response.try_recv().expect("a response")
        }
    }

    #[test]
    fn a_corrupt_leader_refuses_admin_requests_except_transfers() {
        let split = Admin::Split {
            keys: vec![Bytes::from_static(b"m")],
            regions: vec![NewRegion { id: RegionId(7), peers: vec![PeerId(8)] }],
        };
        let learner = esker_model::PeerLocation { peer: PeerId(9), store: StoreId(2) };
        let change = Admin::ChangePeers(vec![PeerChange::AddLearner(learner)]);
        let not_led = Err(RequestError::NotLeader { region: RegionId(1), leader: None });
        for admin in [split, change] {
            let mut alone = Alone::new();
            alone.store.shared.events[0].send(Event::Corruption).expect("a worker");
            alone.run();
            assert_eq!(alone.status().role, ReplicaRole::Leader, "nobody else could lead");
            assert_eq!(alone.ask(admin), not_led);
            assert_eq!(alone.status().region, alone.region);
            // The transfer passes validation, and fails only for lack of a target.
            let transfer = alone.ask(Admin::TransferLeader(None));
            assert!(matches!(transfer, Err(RequestError::Transfer { .. })), "{transfer:?}");
        }
    }
}
