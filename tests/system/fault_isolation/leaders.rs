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
use crate::common::process::{PATIENCE, Process, library};

const NODES: usize = 3;

/// Regions with keys. One more, behind all keys, comes with every cluster.
pub const REGIONS: usize = 6;

/// How long a node may take to say who leads.
const ANSWERS_WITHIN: Duration = Duration::from_secs(10);

/// The beginning of all keys of one region.
pub fn prefix(region: usize) -> String {
    format!("force/{region}/")
}

/// Who leads a region, and since which term. A term has one leader at most, and never comes back: as
/// long as the term is the same, the leader was the same all the time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reign {
    pub term: u64,
    pub store: u64,
}

/// Of every region, by its id.
pub type Reigns = BTreeMap<u64, Reign>;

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
        let answer = self.admin.clone().region_detail(request).await;
        let answer = answer.map_err(|status| format!("store {}: {status}", self.store))?;
        let answer = answer.into_inner();
        match &answer.region_error {
            None => Ok(answer),
            Some(error) => Err(format!("region {region} on store {}: {error:?}", self.store)),
        }
    }

    /// Waits until this node's store has said so in the log.
    pub async fn logs(&self, what: &str) {
        let store = format!("store={}", self.store);
        let is_its = |line: &str| line.split_whitespace().any(|word| word == store);
        eventually(what, PATIENCE, async || {
            let log = self.process.log();
            match log.lines().any(|line| line.contains(what) && is_its(line)) {
                true => Ok(()),
                false => Err(log),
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
        let known = operator.split(bounds, NODES, PATIENCE).await;
        let regions = known.iter().map(|region| region.region.id.0).collect();
        let mut nodes = Vec::new();
        for ((node, disk), store) in started.iter_mut().zip(disks).zip(stores) {
            let (address, data_dir) = (node.address.clone(), node.data_dir.clone());
            let process = node.take_process();
            let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
            let admin = AdminClient::new(endpoint.timeout(ANSWERS_WITHIN).connect_lazy());
            nodes.push(Node { address, store, disk, process, data_dir, admin });
        }
        let cluster = Observed { nodes, operator, regions, _stopped: started };
        cluster.is_balanced().await;
        cluster
    }

    /// Waits until no two nodes differ by more than one in how many regions they lead. From then on
    /// placement has no reason to move a leader.
    async fn is_balanced(&self) {
        eventually("every node leads its share", PATIENCE, async || {
            let reigns = self.look().await?;
            let led = || self.nodes.iter().map(|node| led_by(&reigns, node.store));
            match led().max() <= led().min().map(|least| least + 1) {
                true => Ok(()),
                false => Err(format!("{reigns:?}")),
            }
        })
        .await;
    }

    /// Who leads each region. It is an error if one has no leader.
    async fn look(&self) -> Result<Reigns, String> {
        self.look_at(|_| true).await
    }

    /// The same as some of the nodes know it.
    async fn look_at(&self, is_asked: impl Fn(&Node) -> bool) -> Result<Reigns, String> {
        let mut reigns = Reigns::new();
        for region in &self.regions {
            let asked = self.nodes.iter().filter(|node| is_asked(node));
            let asked = join_all(asked.map(|node| node.replica(*region))).await;
            let replicas: Vec<_> = asked.into_iter().collect::<Result<_, _>>()?;
            let newest = replicas.iter().max_by_key(|known| (known.term, known.leader.is_some()));
            let reign = newest.and_then(|known| {
                let store = known.leader.as_ref()?.store_id;
                Some(Reign { term: known.term, store })
            });
            reigns.insert(*region, reign.ok_or_else(|| format!("nobody leads region {region}"))?);
        }
        Ok(reigns)
    }

    /// Who leads each region now.
    pub async fn reigns(&self) -> Reigns {
        eventually("every region has a leader", PATIENCE, async || self.look().await).await
    }

    /// Waits until a store leads no region.
    pub async fn leads_nothing(&self, store: u64) {
        eventually("the store leads nothing", PATIENCE, async || {
            let reigns = self.look().await?;
            match led_by(&reigns, store) {
                0 => Ok(()),
                _ => Err(format!("{reigns:?}")),
            }
        })
        .await;
    }

    /// Waits until the other nodes know of no region that this store leads. It may not answer itself.
    pub async fn others_lead(&self, store: u64) {
        eventually("others lead all regions", PATIENCE, async || {
            let reigns = self.look_at(|node| node.store != store).await?;
            match led_by(&reigns, store) {
                0 => Ok(()),
                _ => Err(format!("{reigns:?}")),
            }
        })
        .await;
    }

    /// The node that leads most regions.
    pub fn busiest(&self, reigns: &Reigns) -> &Node {
        let led = |node: &&Node| led_by(reigns, node.store);
        self.nodes.iter().max_by_key(led).expect("there are some")
    }

    /// Demands that no region has changed its leader since.
    pub async fn has_moved_nothing(&self, before: &Reigns) {
        assert_eq!(&self.reigns().await, before, "a region changed its leader");
    }

    /// Demands that each region of a store has changed its leader once since, and no other region has.
    pub async fn has_moved_once(&self, before: &Reigns, from: u64) {
        let after = self.reigns().await;
        for (region, was) in before {
            let is = after[region];
            let is_right = match was.store == from {
                true => is.store != from && is.term == was.term + 1,
                false => is == *was,
            };
            assert!(is_right, "region {region} of {before:?}, from store {from}: {after:?}");
        }
    }
}

/// How many regions a store leads.
pub fn led_by(reigns: &Reigns, store: u64) -> usize {
    reigns.values().filter(|reign| reign.store == store).count()
}
