//! The web console, and the cluster status that it shares with `esker status`.
//!
//! Placement's map and the stores' request counts flow in. Read-only JSON views under
//! `/console/api/` flow out, and with the feature `console` the files that draw them.
//!
//! Placement's leader computes the cluster-wide views, and every other node forwards requests to
//! it. Without a leader, a node reports what it knows itself. Every response, history and list is
//! bounded, and equal requests share one computation. The map's lock is held for only one batch of
//! regions at a time, because heartbeats need it too.

mod activity;
mod api;

#[cfg(feature = "console")]
mod assets;
mod cache;
mod census;
mod certificates;
mod heat;
mod hosts;
mod node;
pub mod peers;
mod regions;
pub mod status;
mod traffic;
mod transactions;
mod verdict;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use axum::Router;
use esker_client::PlacementClient;
use esker_placement::PlacementServer;
use esker_placement::leader::LeaderState;
use esker_rpc::channel::Dialer;
use esker_rpc::tls::Tls;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::cache::Cache;
use self::census::Census;
use self::certificates::CertificateFaults;
use self::heat::HeatHistory;
use self::node::MemberAddress;
use self::traffic::{ClusterTraffic, NodeTraffic, SLOT_MS};
use crate::placement_member::join::MemberSlot;
use crate::store::store_slot::StoreSlot;

/// The most views that a node computes or forwards at once. The status does not count.
const MAX_CONCURRENT_VIEWS: usize = 8;
/// How often the leader samples the heat map, unless a sample takes long.
const HEAT_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after a sample of the heat map is at least this many times the sample's duration.
const HEAT_PAUSE_FACTOR: u32 = 100;
/// How often the leader of a busy cluster collects the stores' request counts even if no console is
/// open. Otherwise a store that dies would take its part of the history with it.
const TRAFFIC_INTERVAL: Duration = Duration::from_secs(60);

/// The parts of a node that its console reads.
pub struct Parts {
    pub address: String,
    pub directory: PathBuf,
    /// The addresses at which the node first looks for placement.
    pub join: Vec<String>,
    /// The node's settings, with the values in effect.
    pub settings: BTreeMap<String, u64>,
    /// The security settings, whose values are text.
    pub security: BTreeMap<String, String>,
    pub tls: Option<Tls>,
    pub store: Arc<StoreSlot>,
    pub member: Option<(Arc<MemberSlot>, PlacementServer)>,
    /// Set when the node has found placement.
    pub client: Arc<OnceLock<PlacementClient>>,
    /// Connects to the other nodes.
    pub dialer: Dialer,
    pub scope: metrics::Scope,
}

/// The console of one node.
pub struct Console {
    parts: Parts,
    started: Instant,
    cache: Cache,
    views: Semaphore,
    /// Allows one scan of the locks at a time. A scan holds its permit even after its caller has
    /// given up.
    lock_scan: Arc<Semaphore>,
    traffic: Mutex<NodeTraffic>,
    /// The members in the last status, for a node that is not a member itself.
    last_members: Mutex<Vec<MemberAddress>>,
    /// The certificate faults that were last found, and when.
    certificate_faults: tokio::sync::Mutex<Option<(Instant, CertificateFaults)>>,
    term: Mutex<Option<Arc<Term>>>,
}

/// What the console gathers during one term as placement's leader.
struct Term {
    number: u64,
    began: Instant,
    census: tokio::sync::Mutex<Option<Arc<Census>>>,
    heat: Mutex<HeatHistory>,
    traffic: tokio::sync::Mutex<ClusterTraffic>,
}

/// Placement's state and the console's, on the leader.
struct Leader {
    state: Arc<LeaderState>,
    term: Arc<Term>,
    dialer: Dialer,
}

impl Console {
    pub fn new(parts: Parts) -> Arc<Self> {
        Arc::new(Console {
            parts,
            started: Instant::now(),
            cache: Cache::default(),
            views: Semaphore::new(MAX_CONCURRENT_VIEWS),
            lock_scan: Arc::new(Semaphore::new(1)),
            traffic: Mutex::default(),
            last_members: Mutex::default(),
            certificate_faults: tokio::sync::Mutex::default(),
            term: Mutex::default(),
        })
    }

    /// The console's routes.
    pub fn router(self: &Arc<Self>) -> Router {
        let router = api::router(Arc::clone(self));
        #[cfg(feature = "console")]
        let router = router.merge(assets::router());
        router
    }

    /// Samples the traffic and the heat map. It never completes.
    pub async fn run(self: Arc<Self>) {
        tokio::join!(self.sample_node(), self.sample_cluster());
    }

    async fn sample_node(&self) {
        loop {
            tokio::time::sleep(Duration::from_millis(SLOT_MS - wall_ms() % SLOT_MS)).await;
            let (scope, now_ms) = (self.parts.scope, wall_ms());
            let reading = tokio::task::spawn_blocking(move || esker_rpc::metered::totals(scope));
            if let Ok(totals) = reading.await {
                self.traffic.lock().sample(now_ms, [totals.reads, totals.writes], totals.errors);
            }
            self.cache.remove_expired();
        }
    }

    async fn sample_cluster(&self) {
        let (mut pause, mut collected) = (HEAT_INTERVAL / 2, Instant::now());
        loop {
            tokio::time::sleep(pause).await;
            pause = HEAT_INTERVAL;
            let Some(leader) = self.leader() else { continue };
            let began = Instant::now();
            let column = heat::sample(&leader.state, wall_ms()).await;
            pause = pause.max(began.elapsed() * HEAT_PAUSE_FACTOR);
            let is_busy = !column.is_idle();
            leader.term.heat.lock().push(column);
            if is_busy && collected.elapsed() >= TRAFFIC_INTERVAL {
                traffic::collect(&leader).await;
                collected = Instant::now();
            }
        }
    }

    /// `None` unless this node leads placement right now.
    fn leader(&self) -> Option<Leader> {
        let state = self.parts.member.as_ref()?.1.leader_state()?;
        let mut slot = self.term.lock();
        slot.take_if(|term| term.number != state.term);
        let term = slot.get_or_insert_with(|| {
            Arc::new(Term {
                number: state.term,
                began: Instant::now(),
                census: tokio::sync::Mutex::default(),
                heat: Mutex::default(),
                traffic: tokio::sync::Mutex::default(),
            })
        });
        Some(Leader { term: Arc::clone(term), state, dialer: self.parts.dialer.clone() })
    }
}

/// Milliseconds since the Unix epoch.
fn wall_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64)
}

/// Escapes the control characters in untrusted text.
fn printable(text: impl AsRef<[u8]>) -> String {
    esker_common::text::Printable(text.as_ref()).to_string()
}
