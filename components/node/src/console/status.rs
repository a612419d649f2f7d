//! The cluster's status: the facts on members, stores and regions, and the verdict on them. The
//! console shows it, and `esker status --json` prints it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use esker_model::{StoreId, Timestamp};
use esker_placement::map::{self, Liveness, StoreMap};
use esker_placement::operator::OperatorKind;
use esker_placement::schedule::drain;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::node::{self, MemberAddress, NodeInfo};
use super::verdict::{self, Context};
use super::{Console, Leader, census, certificates, peers, printable, transactions};

/// The most stores whose ports are probed for one status. Those that have been silent longest come
/// first.
const MAX_PROBED_STORES: usize = 64;
/// The most stores that one status examines for a replica that no other store can take, and the
/// most regions of each.
const MAX_EXAMINED_STORES: usize = 16;
const MAX_EXAMINED_REGIONS: usize = 16;
/// How long a new leader may lack regions' reports before their keys count as unavailable.
const LEARNING_PERIOD: Duration = Duration::from_secs(20);

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Status {
    pub verdict: Verdict,
    /// The verdict and its main cause, in one sentence.
    pub summary: String,
    /// The problems, the most severe first.
    pub problems: Vec<Problem>,
    /// The address of the node that computed this status.
    pub reported_by: String,
    /// The cluster's id as a decimal string, because JavaScript would round so large a number.
    pub cluster_id: Option<String>,
    pub cluster_version: Option<String>,
    pub members: Vec<Member>,
    /// Without a leader, this has only the stores on this node and on the members that respond.
    pub stores: Vec<Store>,
    /// The disks of the stores that respond. One that several stores share is listed once.
    #[serde(default)]
    pub disks: Vec<Disk>,
    /// `None` without a leader.
    pub regions: Option<RegionCounts>,
    /// `None` without a leader, and for a cluster that has never been backed up.
    #[serde(default)]
    pub last_backup: Option<LastBackup>,
    #[serde(default)]
    pub unfinished_restores: Vec<UnfinishedRestore>,
}

/// A file system, and the stores on it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Disk {
    pub stores: Vec<u64>,
    pub capacity: u64,
    pub available: u64,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct LastBackup {
    /// The timestamp of its snapshot, as a decimal string like the cluster's id.
    pub timestamp: String,
    pub age_ms: u64,
    pub location: String,
}

/// A restore that is running, or was interrupted.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct UnfinishedRestore {
    pub id: String,
    pub source: String,
    pub age_ms: u64,
    /// Whether stores refuse its keys to other clients. A restore begun by release 0.2.0 has no fence.
    #[serde(default)]
    pub is_fenced: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    #[default]
    Healthy,
    /// All keys are served as far as is known, but something needs an operator.
    Degraded,
    /// Some keys, or timestamps, are not served.
    Unavailable,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Critical,
    Warning,
    /// Worth knowing, and without effect on the verdict.
    Notice,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Problem {
    pub severity: Severity,
    /// A stable identifier of the problem, for programs.
    pub kind: String,
    /// What is wrong: a clause in lower case.
    pub message: String,
    /// What to do. It leads up to the command, if there is one.
    pub remedy: String,
    pub command: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Member {
    pub name: String,
    pub address: String,
    pub responds: bool,
    /// It responds, but its directory is empty or still being checked, so it has no vote.
    pub is_waiting: bool,
    pub leads: bool,
}

impl From<Member> for MemberAddress {
    fn from(member: Member) -> Self {
        MemberAddress { name: member.name, address: member.address }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum StoreState {
    #[default]
    Up,
    /// Its port refuses connections, but placement has not marked it as disconnected yet.
    Unreachable,
    Disconnected,
    Down,
    Draining,
    Corrupt,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Store {
    pub id: u64,
    pub address: String,
    pub state: StoreState,
    pub version: String,
    pub labels: BTreeMap<String, String>,
    pub replicas: usize,
    pub leaders: usize,
    /// The size of its disk in bytes; 0 until it has reported.
    pub capacity: u64,
    pub available: u64,
    /// Equal for stores that share a disk; 0 until it has reported.
    #[serde(skip)]
    pub disk_id: u64,
    /// Bytes of its replicas, as their leaders estimate them.
    pub data_bytes: u64,
    pub requests_per_second: u64,
    /// The time since its last heartbeat.
    pub silent_ms: u64,
    pub is_full: bool,
    /// Whether its disk is too full for further replicas.
    pub is_low_on_space: bool,
    pub is_slow: bool,
    /// Whether an operator has evicted its leaders.
    pub is_evicted: bool,
    /// Whether an operator has begun its removal. `state` shows that only while it responds.
    #[serde(default)]
    pub is_leaving: bool,
    /// A region whose replica no other store can take. Only stores that are leaving, silent or slow
    /// are examined for one.
    #[serde(default)]
    pub stranded_region: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub struct RegionCounts {
    pub total: usize,
    /// Regions without a leader, or without a live majority.
    pub unavailable: usize,
    pub under_replicated: usize,
    /// Key ranges for which no region is known, counted up to 256.
    pub holes: usize,
    /// Regions that overlap others, counted up to 256.
    pub conflicts: usize,
    /// The size of the data in bytes, counting one replica of each region.
    pub data_bytes: u64,
    /// The number of running operators.
    pub operators: usize,
}

/// The status as placement's leader knows it.
pub(super) async fn of_cluster(console: &Console, leader: &Leader) -> Status {
    let stores_and_regions = async {
        let stores = stores(leader).await;
        let census = census::get(leader, Some(&unreachable(&stores))).await;
        (stores, census)
    };
    let members = node::known_members(console);
    let nodes = reported_stores(leader).into_iter().map(|store| store.address);
    let nodes = nodes.chain(members.iter().map(|member| member.address.clone())).collect();
    let (members, (stores, census), certificates) = tokio::join!(
        probe(console, members),
        stores_and_regions,
        certificates::faults(console, nodes)
    );
    let mut context = Context {
        certificates,
        is_learning: leader.term.began.elapsed() < LEARNING_PERIOD,
        gc_delay: transactions::gc_delay(leader).await,
        reported_down: census.reported_down.iter().map(|store| store.0).collect(),
        misplaced: census.misplaced.clone(),
        clock_skews: leader.state.clock_skews(),
        ..Context::default()
    };
    {
        let (cluster, now) = (leader.state.cluster.read(), leader.state.clock.awake());
        context.max_replicas = cluster.config.max_replicas;
        context.stores_ever = cluster.stores.iter().count();
        context.down_after_ms = cluster.config.stores.down_after_ms;
        let repairs = [OperatorKind::Replica, OperatorKind::Admin];
        context.is_repairing = cluster.operators.iter().any(|it| repairs.contains(&it.kind));
        context.are_repairs_off = cluster.operators.limits.schedule.replica == 0;
        let paused = cluster.config.tuning.paused.keys();
        let paused = paused.filter(|it| cluster.config.tuning.is_paused(**it, now));
        context.paused = paused.map(|scheduler| scheduler.name()).collect();
        context.paused.sort_unstable();
    }
    let (last_backup, unfinished_restores) = backups(leader).await;
    let status = Status {
        last_backup,
        unfinished_restores,
        reported_by: console.parts.address.clone(),
        cluster_id: Some(leader.state.cluster_id.to_string()),
        cluster_version: Some(leader.state.features.version().to_string()),
        members,
        disks: disks(&stores),
        stores,
        regions: Some(census.counts),
        ..Status::default()
    };
    verdict::judge(status, &context)
}

async fn backups(leader: &Leader) -> (Option<LastBackup>, Vec<UnfinishedRestore>) {
    let facts = leader.state.facts.lock().await;
    let now_ms = leader.state.time_ms();
    let age_ms = |ts| now_ms.saturating_sub(Timestamp(ts).physical());
    let last = facts.backup.last_backup().map(|last| LastBackup {
        timestamp: last.ts.to_string(),
        age_ms: age_ms(last.ts),
        location: printable(&last.location),
    });
    let restores = facts.backup.restores().iter().map(|restore| UnfinishedRestore {
        id: printable(&restore.id),
        source: printable(&restore.source),
        age_ms: age_ms(restore.began_ts),
        is_fenced: !restore.ranges.is_empty(),
    });
    (last, restores.collect())
}

/// The status as this node sees it, for when no leader provides one.
pub(super) async fn without_leader(console: &Console) -> Status {
    let own = node::info(console);
    let others = own.members.iter().filter(|member| member.address != own.address);
    let others = others.map(|it| ((), it.address.clone(), "node".to_owned())).collect();
    let others = peers::views::<(), NodeInfo>(&console.parts.dialer, others);
    let addresses = own.members.iter().map(|member| member.address.clone()).collect();
    let (mut members, others, certificates) = tokio::join!(
        probe(console, own.members.clone()),
        others,
        certificates::faults(console, addresses)
    );
    // A member knows the group better than a node that only joined it.
    if let Some(((), member)) = others.iter().find(|(_, it)| it.is_member && !own.is_member) {
        members = probe(console, member.members.clone()).await;
    }
    let nodes = std::iter::once(own).chain(others.into_iter().map(|((), node)| node));
    let mut stores: Vec<_> = nodes.filter_map(own_store).collect();
    stores.sort_unstable_by_key(|store| store.id);
    stores.dedup_by_key(|store| store.id);
    let parts = &console.parts;
    let cluster_id = parts.client.get().map(|client| client.cluster_id());
    let status = Status {
        reported_by: parts.address.clone(),
        cluster_id: cluster_id.map(|id| id.to_string()),
        members,
        disks: disks(&stores),
        stores,
        ..Status::default()
    };
    verdict::judge(status, &Context { certificates, ..Context::default() })
}

fn own_store(node: NodeInfo) -> Option<Store> {
    let store = node.store?;
    Some(Store {
        id: store.id,
        address: printable(node.address),
        version: printable(node.version),
        replicas: store.replicas,
        leaders: store.leaders,
        capacity: store.capacity,
        available: store.available,
        disk_id: store.disk_id,
        ..Store::default()
    })
}

fn disks(stores: &[Store]) -> Vec<Disk> {
    let mut disks = BTreeMap::new();
    for store in stores.iter().filter(|store| store.state.is_live() && store.capacity > 0) {
        // A store that reports no disk id is assumed to have its own disk.
        let key = (store.disk_id, (store.disk_id == 0).then_some(store.id));
        let (capacity, available) = (store.capacity, store.available);
        let disk = disks.entry(key).or_insert(Disk { stores: Vec::new(), capacity, available });
        disk.stores.push(store.id);
        disk.available = disk.available.min(available);
    }
    let mut disks: Vec<_> = disks.into_values().collect();
    disks.sort_unstable_by_key(|disk| disk.stores[0]);
    disks
}

async fn probe(console: &Console, members: Vec<MemberAddress>) -> Vec<Member> {
    let mut probes = Vec::new();
    for member in members {
        probes.push(async move {
            let status = peers::member_status(&console.parts.dialer, &member.address).await;
            Member {
                name: printable(member.name),
                address: printable(member.address),
                responds: status.is_some(),
                is_waiting: status.as_ref().is_some_and(|status| status.cluster_id == 0),
                leads: status.is_some_and(|status| status.leads),
            }
        });
    }
    join_all(probes).await
}

fn unreachable(stores: &[Store]) -> BTreeSet<StoreId> {
    let stores = stores.iter().filter(|store| store.state == StoreState::Unreachable);
    stores.map(|store| StoreId(store.id)).collect()
}

/// The stores, with their ports probed, so that a dead process shows at once and not only after
/// missed heartbeats.
async fn stores(leader: &Leader) -> Vec<Store> {
    let mut stores = reported_stores(leader);
    let mut live: Vec<&mut Store> = stores.iter_mut().filter(|it| it.state.is_live()).collect();
    live.sort_unstable_by_key(|store| std::cmp::Reverse(store.silent_ms));
    live.truncate(MAX_PROBED_STORES);
    let mut probes = Vec::new();
    for store in live {
        probes.push(async move {
            if peers::refuses_connections(&store.address).await {
                store.state = StoreState::Unreachable;
            }
        });
    }
    join_all(probes).await;
    find_stranded(leader, &mut stores);
    stores
}

/// Finds replicas that no other store can take: first on the stores that are leaving, and then on
/// those whose removal the verdict may suggest.
fn find_stranded(leader: &Leader, stores: &mut [Store]) {
    let may_leave = |store: &&mut Store| store.state != StoreState::Up || store.is_slow;
    let mut stores: Vec<_> = stores.iter_mut().filter(may_leave).collect();
    stores.sort_by_key(|store| !store.is_leaving);
    for store in stores.into_iter().take(MAX_EXAMINED_STORES) {
        let cluster = leader.state.cluster.read();
        let view = cluster.view(leader.state.clock.awake());
        let region = drain::stranded(&view, StoreId(store.id), MAX_EXAMINED_REGIONS);
        store.stranded_region = region.map(|region| region.0);
    }
}

impl StoreState {
    pub fn is_live(self) -> bool {
        matches!(self, StoreState::Up | StoreState::Draining)
    }
}

/// The stores that have not left the cluster, as their heartbeats show them.
pub(super) fn reported_stores(leader: &Leader) -> Vec<Store> {
    let (cluster, now) = (leader.state.cluster.read(), leader.state.clock.awake());
    let view = cluster.view(now);
    let stores = cluster.stores.iter();
    let stores = stores.filter(|store| store.descriptor.state != map::StoreState::Tombstone);
    let row = |store: &map::Store| {
        let (id, stats) = (store.descriptor.id, &store.stats);
        let state = match StoreMap::liveness(store, &cluster.config.stores, now) {
            _ if !stats.corruption.is_empty() => StoreState::Corrupt,
            Liveness::Down => StoreState::Down,
            Liveness::Disconnected => StoreState::Disconnected,
            Liveness::Alive if store.descriptor.state == map::StoreState::Up => StoreState::Up,
            Liveness::Alive => StoreState::Draining,
        };
        let labels = store.labels.iter();
        Store {
            id: id.0,
            address: printable(&store.descriptor.address),
            state,
            version: printable(&store.descriptor.version),
            labels: labels.map(|it| (printable(&it.key), printable(&it.value))).collect(),
            replicas: cluster.regions.replica_count(id),
            leaders: cluster.regions.leader_count(id),
            capacity: stats.capacity,
            available: stats.available,
            disk_id: stats.disk_id,
            data_bytes: cluster.regions.load(id).map_or(0, |load| load.size),
            requests_per_second: if state.is_live() {
                cluster.flows.measured().led_by(id).requests
            } else {
                0
            },
            silent_ms: store.silent_ms(now),
            is_full: stats.is_full(),
            is_low_on_space: !view.has_free_disk(store),
            is_slow: view.is_slow(store),
            is_evicted: cluster.config.tuning.store(id).leads_nothing,
            is_leaving: drain::is_draining(store),
            stranded_region: None,
        }
    };
    stores.map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_disk_counts_once_and_that_of_a_dead_store_not_at_all() {
        let store = |id, disk_id, available| Store {
            id,
            disk_id,
            capacity: 100,
            available,
            ..Store::default()
        };
        let dead = Store { state: StoreState::Down, ..store(6, 8, 50) };
        let stores = [
            store(1, 9, 41),
            store(2, 7, 60),
            store(3, 9, 40),
            store(4, 0, 1),
            store(5, 0, 1),
            dead,
        ];
        let found: Vec<_> =
            disks(&stores).into_iter().map(|it| (it.stores, it.available)).collect();
        assert_eq!(found, [(vec![1, 3], 40), (vec![2], 60), (vec![4], 1), (vec![5], 1)]);
    }
}
