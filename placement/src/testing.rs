//! Helpers that build region reports, stores and rules for this crate's tests.

use bytes::Bytes;
use esker_model::labels::Constraint;
use esker_model::{
    Action, DownPeer, Epoch, KeyRange, Peer, PeerChange, PeerId, Region, RegionId, RegionReport,
    ReplicaKind, Role, StoreId, Term, Time, Traffic,
};

use crate::map::{Label, RegionMap, StoreDescriptor, StoreMap};
use crate::operator::{OperatorLimits, OperatorSet};
use crate::rules::{Part, Rule};
use crate::schedule::{ScheduleConfig, View};

/// The state behind a scheduler's [`View`]. Each scheduler's tests add their own methods.
pub struct Scene {
    pub stores: StoreMap,
    pub regions: RegionMap,
    pub operators: OperatorSet,
    pub config: ScheduleConfig,
    pub now: Time,
}

impl Scene {
    /// A cluster with the default settings and no operators.
    pub fn new(
        stores: StoreMap,
        reports: impl IntoIterator<Item = ReportBuilder>,
        now: Time,
    ) -> Self {
        let mut regions = RegionMap::default();
        for report in reports {
            regions.report(report.build()).unwrap();
        }
        let operators = OperatorSet::new(OperatorLimits::default());
        Self { stores, regions, operators, config: ScheduleConfig::default(), now }
    }

    pub fn view(&self) -> View<'_> {
        let Self { stores, regions, operators, config, now } = self;
        View { stores, regions, operators, config, now: *now }
    }
}

/// Allocates the peer ids after `last`.
pub fn peers_after(last: u64) -> impl FnMut() -> Option<PeerId> {
    let mut ids = (last + 1..).map(PeerId);
    move || ids.next()
}

/// The id that the peer of region `region` on store `store` has in tests.
pub fn peer_id(region: u64, store: u64) -> PeerId {
    PeerId(region * 100 + store)
}

/// The range from `start` to `end`. An empty `end` means that the range is unbounded.
pub fn range(start: &str, end: &str) -> KeyRange {
    let key = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    KeyRange::new(key(start), Some(key(end)).filter(|end| !end.is_empty())).expect("a range")
}

/// Builds a region report. Initially the region has one voter, on store 1, which is the leader.
pub struct ReportBuilder {
    report: RegionReport,
}

/// A report of region `id` over `[start, end)`.
pub fn report(id: u64, start: &str, end: &str) -> ReportBuilder {
    let leader = peer(id, 1, Role::Voter);
    ReportBuilder {
        report: RegionReport {
            region: Region {
                id: RegionId(id),
                range: range(start, end),
                epoch: Epoch { conf_ver: 1, version: 1 },
                peers: vec![leader],
            },
            leader,
            term: None,
            down: Vec::new(),
            pending: Vec::new(),
            traffic: Traffic::default(),
            approximate_size: 10,
            approximate_keys: 1,
            absorbed: Vec::new(),
            rests: false,
        },
    }
}

fn peer(region: u64, store: u64, role: Role) -> Peer {
    Peer { id: peer_id(region, store), store: StoreId(store), role, witness: false }
}

impl ReportBuilder {
    fn id(&self) -> u64 {
        self.report.region.id.0
    }

    pub fn version(mut self, version: u64) -> Self {
        self.report.region.epoch.version = version;
        self
    }

    pub fn conf_ver(mut self, conf_ver: u64) -> Self {
        self.report.region.epoch.conf_ver = conf_ver;
        self
    }

    pub fn term(mut self, term: u64) -> Self {
        self.report.term = Some(Term(term));
        self
    }

    pub fn voters(mut self, stores: &[u64]) -> Self {
        let id = self.id();
        self.report.region.peers =
            stores.iter().map(|store| peer(id, *store, Role::Voter)).collect();
        self.report.leader = self.report.region.peers[0];
        self
    }

    pub fn with(mut self, store: u64, role: Role) -> Self {
        let added = peer(self.id(), store, role);
        self.report.region.peers.push(added);
        self
    }

    /// Makes the peer on `store` a witness, adding a peer if the store has none.
    pub fn witness(mut self, store: u64) -> Self {
        let id = self.id();
        let peers = &mut self.report.region.peers;
        match peers.iter_mut().find(|peer| peer.store == StoreId(store)) {
            Some(peer) => peer.witness = true,
            None => peers.push(Peer { witness: true, ..peer(id, store, Role::Voter) }),
        }
        self
    }

    pub fn leader(mut self, store: u64) -> Self {
        self.report.leader =
            *self.report.region.peer_on(StoreId(store)).expect("the leader is one of the peers");
        self
    }

    pub fn pending(mut self, store: u64) -> Self {
        let id = peer_id(self.id(), store);
        self.report.pending.push(id);
        self
    }

    pub fn down(mut self, store: u64, seconds: u64) -> Self {
        let peer = peer_id(self.id(), store);
        self.report.down.push(DownPeer { peer, seconds });
        self
    }

    pub fn requests(mut self, per_second: u64) -> Self {
        self.report.traffic.requests_per_second = Some(per_second);
        self
    }

    pub fn size(mut self, bytes: u64) -> Self {
        self.report.approximate_size = bytes;
        self
    }

    pub fn absorbed(mut self, regions: &[u64]) -> Self {
        self.report.absorbed = regions.iter().copied().map(RegionId).collect();
        self
    }

    pub fn build(self) -> RegionReport {
        self.report
    }
}

/// Stores `1..=count`, all up and just heard from.
pub fn stores(count: u64, now: Time) -> StoreMap {
    let mut stores = StoreMap::default();
    for id in 1..=count {
        stores.put(
            StoreDescriptor {
                id: StoreId(id),
                address: format!("store-{id}:20160"),
                ..StoreDescriptor::default()
            },
            now,
        );
    }
    stores
}

/// Parses labels such as `zone=a,host=b`. An empty string gives no labels.
pub fn labels(text: &str) -> Vec<Label> {
    let parts = text.split(',').filter_map(|label| label.split_once('='));
    parts.map(|(key, value)| Label { key: key.to_owned(), value: value.to_owned() }).collect()
}

/// Creates one store for each string of labels, numbered from 1, all up and just heard from.
pub fn labelled(all: &[&str], now: Time) -> StoreMap {
    let mut stores = StoreMap::default();
    for (id, text) in (1..).map(StoreId).zip(all) {
        let (address, labels) = (format!("store-{id}:20160"), labels(text));
        stores.put(StoreDescriptor { id, address, labels, ..StoreDescriptor::default() }, now);
    }
    stores
}

/// Parses label constraints such as `zone=a,disk`.
pub fn constraints(text: &str) -> Vec<Constraint> {
    Constraint::parse_all(text).expect("conditions")
}

/// A rule for the keys from `start` to `end`. An empty `end` means that the range is unbounded.
pub fn rule(
    name: &str,
    start: &str,
    end: &str,
    parts: &[(ReplicaKind, usize, Vec<Constraint>)],
) -> Rule {
    let part = |(kind, count, on): &(ReplicaKind, usize, Vec<Constraint>)| Part {
        kind: *kind,
        count: *count,
        on: on.clone(),
    };
    Rule {
        name: name.to_owned(),
        range: range(start, end),
        parts: parts.iter().map(part).collect(),
        isolation: None,
        leaders: Vec::new(),
    }
}

/// Applies `action` to the report, as the region's leader would execute it.
pub fn execute_command(report: &mut RegionReport, action: &Action) {
    let region = &mut report.region;
    let changes = match action {
        Action::TransferLeader(to) => {
            report.leader = *region.peer(to.peer).expect("the target is a peer");
            return;
        }
        Action::ChangePeers(changes) => changes,
        Action::Split(_) | Action::Halve | Action::Divide | Action::Merge(_) => {
            unreachable!("it changes another region, too")
        }
    };
    region.epoch.conf_ver += 1;
    if changes.is_empty() {
        for peer in &mut region.peers {
            peer.role = match peer.role {
                Role::IncomingVoter => Role::Voter,
                Role::DemotingVoter => Role::Learner,
                role => role,
            };
        }
    }
    let joint = changes.len() > 1;
    for change in changes {
        let location = change.location();
        let (role, joint_role) = match change {
            PeerChange::AddVoter(_) | PeerChange::AddWitness(_) => {
                (Role::Voter, Role::IncomingVoter)
            }
            PeerChange::AddLearner(_) => (Role::Learner, Role::DemotingVoter),
            PeerChange::Remove(_) => {
                region.peers.retain(|peer| peer.id != location.peer);
                continue;
            }
        };
        let role = if joint { joint_role } else { role };
        match region.peers.iter_mut().find(|peer| peer.id == location.peer) {
            Some(peer) => peer.role = role,
            None => {
                let witness = matches!(change, PeerChange::AddWitness(_));
                region.peers.push(Peer { witness, ..location.with(role) });
            }
        }
    }
}
