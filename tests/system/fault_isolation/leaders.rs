//! A cluster whose nodes have disks that can be held up, and the leaders of its regions.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use esker_rpc::proto::esker::admin_client::AdminClient;
use esker_rpc::proto::esker::{RegionDetailRequest, RegionDetailResponse};
use futures_util::future::join_all;
use tonic::transport::{Channel, Endpoint};

use super::disk::{self, Disk};
use crate::common::cluster::{Cluster, Nodes};
use crate::common::eventually;
use crate::common::http::metric;
use crate::common::operator::Operator;
use crate::common::process::{MAX_WAIT, Process, library};

const NODES: usize = 3;

/// Regions with keys. One more, behind all keys, comes with every cluster.
pub const REGIONS: usize = 6;

/// How long a node may take to say who leads.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The beginning of all keys of one region.
pub fn prefix(region: usize) -> String {
    format!("fault/{region}/")
}

/// Who leads a region, and since which term. A term has one leader at most, and never comes back: as
/// long as the term is the same, the leader was the same all the time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderTerm {
    pub term: u64,
    pub store: u64,
}

/// Of every region, by its id.
pub type LeaderTerms = BTreeMap<u64, LeaderTerm>;

/// A running node, with its disk.
pub struct Node {
    pub address: String,
    pub store: u64,
    pub disk: Disk,
    pub process: Process,
    pub data_dir: PathBuf,
    admin: AdminClient<Channel>,
}

impl Node {
    async fn replica(&self, region: u64) -> Result<RegionDetailResponse, String> {
        let request = RegionDetailRequest { region_id: region, with_checksum: false };
        let response = self.admin.clone().region_detail(request).await;
        let response = response.map_err(|status| format!("store {}: {status}", self.store))?;
        let response = response.into_inner();
        match &response.region_error {
            None => Ok(response),
            Some(error) => Err(format!("region {region} on store {}: {error:?}", self.store)),
        }
    }

    /// Waits until this node's store has said so in the log.
    pub async fn logs(&self, what: &str) {
        let store = format!("store={}", self.store);
        let is_its = |line: &str| line.split_whitespace().any(|word| word == store);
        eventually(what, MAX_WAIT, async || {
            let log = self.process.log();
            if log.lines().any(|line| line.contains(what) && is_its(line)) {
                Ok(())
            } else {
                Err(log)
            }
        })
        .await;
    }

    /// A metric of this node; 0 before it is first counted.
    pub async fn metric(&self, name: &str) -> f64 {
        metric(&self.address, name).await.unwrap_or(0.0)
    }
}

/// The cluster fixture, with the means to see who leads.
pub struct Observed {
    pub nodes: Vec<Node>,
    pub operator: Operator,
    /// The ids of all regions, in the order of their keys. The last one has none.
    pub regions: Vec<u64>,
    /// Keeps the directories, which must outlive the processes.
    _stopped: Nodes,
}

impl Observed {
    /// Starts the nodes with these settings, and waits until each of them leads its share.
    pub async fn start(settings: &str) -> Self {
        let mut nodes = Nodes::new(NODES, NODES).with_settings(settings);
        let disk = |number| Disk::new(nodes.root().join(format!("disk-{number}")));
        let disks: Vec<Disk> = (0..NODES).map(disk).collect();
        if disk::CAN_BE_HELD_UP {
            let library = library("fault_isolation/disk.c", nodes.root()).await;
            for (node, disk) in nodes.iter_mut().zip(&disks) {
                node.env.extend(disk.environment(&library));
            }
        }
        let Cluster { nodes: mut started, operator, stores } = Cluster::of(nodes).await;
        let bounds = (1..REGIONS).map(|region| prefix(region).into()).collect();
        let known = operator.split(bounds, NODES, MAX_WAIT).await;
        let regions = known.iter().map(|region| region.region.id.0).collect();
        let mut nodes = Vec::new();
        for ((node, disk), store) in started.iter_mut().zip(disks).zip(stores) {
            let (address, data_dir) = (node.address.clone(), node.data_dir.clone());
            let process = node.take_process();
            let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
            let admin = AdminClient::new(endpoint.timeout(RESPONSE_TIMEOUT).connect_lazy());
            nodes.push(Node { address, store, disk, process, data_dir, admin });
        }
        let cluster = Observed { nodes, operator, regions, _stopped: started };
        cluster.is_balanced().await;
        cluster
    }

    /// Waits until no two nodes differ by more than one in how many regions they lead. From then on
    /// placement has no reason to move a leader.
    async fn is_balanced(&self) {
        eventually("every node leads its share", MAX_WAIT, async || {
            let leader_terms = self.try_leader_terms().await?;
            let led = || self.nodes.iter().map(|node| led_by(&leader_terms, node.store));
            if led().max() <= led().min().map(|least| least + 1) {
                Ok(())
            } else {
                Err(format!("{leader_terms:?}"))
            }
        })
        .await;
    }

    /// Who leads each region. It is an error if one has no leader.
    async fn try_leader_terms(&self) -> Result<LeaderTerms, String> {
        self.leader_terms_from(|_| true).await
    }

    /// The same as some of the nodes know it.
    async fn leader_terms_from(
        &self,
        is_asked: impl Fn(&Node) -> bool,
    ) -> Result<LeaderTerms, String> {
        let mut leader_terms = LeaderTerms::new();
        for region in &self.regions {
            let asked = self.nodes.iter().filter(|node| is_asked(node));
            let asked = join_all(asked.map(|node| node.replica(*region))).await;
            let replicas: Vec<_> = asked.into_iter().collect::<Result<_, _>>()?;
            let newest = replicas.iter().max_by_key(|known| (known.term, known.leader.is_some()));
            let leader_term = newest.and_then(|known| {
                let store = known.leader.as_ref()?.store_id;
                Some(LeaderTerm { term: known.term, store })
            });
            leader_terms.insert(
                *region,
                leader_term.ok_or_else(|| format!("nobody leads region {region}"))?,
            );
        }
        Ok(leader_terms)
    }

    /// Who leads each region now.
    pub async fn leader_terms(&self) -> LeaderTerms {
        eventually("every region has a leader", MAX_WAIT, async || self.try_leader_terms().await)
            .await
    }

    /// Waits until a store leads no region.
    pub async fn leads_nothing(&self, store: u64) {
        eventually("the store leads nothing", MAX_WAIT, async || {
            let leader_terms = self.try_leader_terms().await?;
            match led_by(&leader_terms, store) {
                0 => Ok(()),
                _ => Err(format!("{leader_terms:?}")),
            }
        })
        .await;
    }

    /// Waits until the other nodes know of no region that this store leads. It may not respond itself.
    pub async fn others_lead(&self, store: u64) {
        eventually("others lead all regions", MAX_WAIT, async || {
            let leader_terms = self.leader_terms_from(|node| node.store != store).await?;
            match led_by(&leader_terms, store) {
                0 => Ok(()),
                _ => Err(format!("{leader_terms:?}")),
            }
        })
        .await;
    }

    /// The node that leads most regions.
    pub fn busiest(&self, leader_terms: &LeaderTerms) -> &Node {
        let led = |node: &&Node| led_by(leader_terms, node.store);
        self.nodes.iter().max_by_key(led).expect("there are some")
    }

    /// Demands that no region has changed its leader since.
    pub async fn assert_no_leader_moved(&self, before: &LeaderTerms) {
        assert_eq!(&self.leader_terms().await, before, "a region changed its leader");
    }

    /// Demands that each region of a store has changed its leader once since, and no other region has.
    pub async fn assert_leaders_moved_once(&self, before: &LeaderTerms, from: u64) {
        let after = self.leader_terms().await;
        for (region, was) in before {
            let is = after[region];
            let is_right = if was.store == from {
                is.store != from && is.term == was.term + 1
            } else {
                is == *was
            };
            assert!(is_right, "region {region} of {before:?}, from store {from}: {after:?}");
        }
    }
}

/// How many regions a store leads.
pub fn led_by(leader_terms: &LeaderTerms, store: u64) -> usize {
    leader_terms.values().filter(|leader_term| leader_term.store == store).count()
}
