//! Versions, and a rolling upgrade from the previous release's real binary.

mod bank;
mod gate;
mod rollback;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use esker::{COMMIT, VERSION};
use esker_client::TxnClient;
use esker_model::{ClusterVersion, memcomparable};
use serde_json::{Value, json};

use self::bank::Bank;
use crate::common::cluster::{Cluster, Nodes, REPLICAS, words};
use crate::common::http::{fetch, metric};
use crate::common::load::{self, Load};
use crate::common::process::{ESKER, MAX_WAIT, run};
use crate::common::{alone, eventually};

const PREVIOUS_RELEASE: &str = "435cf7c";
const PREVIOUS_VERSION: &str = "0.2.0";

async fn previous_release() -> PathBuf {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/build-release.sh");
    let mut command = tokio::process::Command::new(script);
    command.arg(PREVIOUS_RELEASE).stdout(Stdio::piped());
    let built = command.spawn().expect("the script starts").wait_with_output().await.unwrap();
    assert!(built.status.success(), "release {PREVIOUS_RELEASE} was not built");
    String::from_utf8(built.stdout).expect("a path").trim().into()
}

async fn command(nodes: &Nodes, line: &str) -> Value {
    nodes.json(&words(line.to_owned())).await
}

async fn status(address: &str) -> Value {
    let text = fetch(address, "/status").await;
    serde_json::from_str(text.split_once("\r\n\r\n").expect("a body").1).expect("JSON")
}

/// Every file below a directory, with its content.
fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.insert(path.clone(), std::fs::read(path).unwrap());
        }
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_shows_its_build_and_starts_at_the_latest_cluster_version() {
    let (build, latest) = (format!("{VERSION} ({COMMIT})"), ClusterVersion::LATEST.to_string());
    assert_eq!(run(&["--version"]).await.output, format!("esker {build}\n"));
    let mut nodes = Nodes::new(3, 3);
    nodes.start_all();
    for node in nodes.iter_mut() {
        node.ready().await;
        let status = status(&node.address).await;
        let shown = ["version", "commit", "cluster_version"].map(|field| &status[field]);
        assert_eq!(shown, [VERSION, COMMIT, latest.as_str()]);
        let log = node.process().log();
        assert!(log.lines().next().is_some_and(|line| line.ends_with(&build)), "{log}");
    }
    let store = &command(&nodes, "store list").await[0];
    assert_eq!([&store["version"], &store["commit"]], [VERSION, COMMIT]);
    let table = nodes.run(&words("store list".to_owned())).await.output;
    let row: Vec<_> = table.lines().nth(1).expect("a store").split_whitespace().collect();
    assert!(row.ends_with(&[VERSION, COMMIT]), "{table}");
    all_use_peer_streams(&nodes).await;
    for (action, held) in [("hold", true), ("", true), ("release", false)] {
        let expected = json!({
            "version": latest, "latest": latest, "held": held, "advancing_to": null, "waiting_for": [],
        });
        assert_eq!(command(&nodes, &format!("cluster-version {action}")).await, expected);
    }
}

/// How many peer streams a node has open to other stores.
async fn peer_streams(address: &str) -> f64 {
    metric(address, "esker_transport_peer_streams").await.unwrap_or(0.0)
}

/// How many rounds a node has sent to confirm its reads, which the previous release does not reply to.
async fn read_rounds(address: &str) -> f64 {
    metric(address, "esker_read_rounds_total").await.unwrap_or(0.0)
}

async fn all_use_peer_streams(nodes: &Nodes) {
    for node in nodes.iter() {
        eventually("the node sends on peer streams", MAX_WAIT, async || {
            let open = peer_streams(&node.address).await;
            if open > 0.0 { Ok(()) } else { Err(format!("{} has none", node.address)) }
        })
        .await;
    }
}

/// Three nodes under a raw and a transactional load.
struct Loaded {
    cluster: Cluster,
    raw: Load,
    bank: Bank,
}

impl Loaded {
    async fn serves(&self) {
        tokio::join!(self.raw.acknowledges(200), self.bank.acknowledges(30));
    }

    /// One step of the manual's procedure. The node then leads placement and every region, so that each
    /// release serves what the other has written.
    async fn restart(&mut self, number: usize, binary: &Path) {
        self.cluster.nodes[number].terminate().await;
        self.serves().await;
        self.start(number, binary).await;
    }

    async fn start(&mut self, number: usize, binary: &Path) {
        let node = &mut self.cluster.nodes[number];
        node.binary = binary.to_owned();
        node.start();
        node.ready().await;
        let Cluster { nodes, operator, stores } = &self.cluster;
        operator.whole(REPLICAS, MAX_WAIT).await;
        eventually("the node leads", MAX_WAIT, async || {
            let members =
                operator.placement().calls().get_members().await.map_err(|e| e.to_string())?;
            let url = format!("http://{}", nodes[number].address);
            let member = members.members.iter().find(|member| member.client_urls.contains(&url));
            let name = &member.expect("every node is a member").name;
            let moved = nodes.run(&words(format!("placement transfer-leader {name}"))).await;
            if !moved.status.success() {
                return Err(moved.errors);
            }
            for region in operator.regions().await {
                operator.transfer_leader(&region, stores[number]).await?;
            }
            Ok(())
        })
        .await;
        self.serves().await;
    }

    /// Waits until the cluster version waits for exactly these nodes, and returns its status.
    async fn waits_for(&self, numbers: &[usize]) -> Value {
        let nodes = &self.cluster.nodes;
        eventually("placement has heard of all nodes", MAX_WAIT, async || {
            let status = command(nodes, "cluster-version").await;
            let waiting = status["waiting_for"].to_string();
            let is_named = |number: &usize| waiting.contains(&nodes[*number].address);
            let named: Vec<usize> = (0..nodes.len()).filter(is_named).collect();
            if named == numbers { Ok(status) } else { Err(waiting) }
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_cluster_is_upgraded_under_load_and_rolled_back_only_until_its_version_advances() {
    let _alone = alone().await;
    let (old, new) = (&*previous_release().await, Path::new(ESKER));
    let mut nodes = Nodes::new(3, 3);
    nodes.iter_mut().for_each(|node| node.binary = old.to_owned());
    let cluster = Cluster::of(nodes).await;
    let mut boundaries = load::split_keys(3);
    boundaries.extend([4, 8].map(|number| memcomparable::encode(&bank::account(number))));
    boundaries.push(gate::boundary());
    boundaries.sort();
    cluster.operator.split(boundaries, REPLICAS, MAX_WAIT).await;
    let client = cluster.operator.kv().clone();
    let db = TxnClient::new(client.clone());
    let (raw, bank) = (Load::start(&client, 2), Bank::start(db.clone()));
    let mut loaded = Loaded { cluster, raw, bank };
    loaded.serves().await;
    gate::is_closed(&db).await;

    // The old leader stores the hold.
    assert_eq!(command(&loaded.cluster.nodes, "cluster-version hold").await["held"], true);
    for (number, binary) in [(0, new), (1, new), (0, old), (0, new)] {
        loaded.restart(number, binary).await;
        gate::is_closed(&db).await;
    }
    assert_eq!(loaded.waits_for(&[2]).await["version"], PREVIOUS_VERSION);

    // The hold keeps the rollback open after the last node.
    loaded.restart(2, new).await;
    assert_eq!(loaded.waits_for(&[]).await["version"], PREVIOUS_VERSION);
    assert_eq!(read_rounds(&loaded.cluster.nodes[2].address).await, 0.0);
    gate::is_closed(&db).await;
    loaded.restart(1, old).await;
    loaded.restart(0, new).await;
    command(&loaded.cluster.nodes, "cluster-version release").await;
    loaded.serves().await;
    assert_eq!(loaded.waits_for(&[1]).await["version"], PREVIOUS_VERSION);

    loaded.restart(1, new).await;
    let latest = ClusterVersion::LATEST.to_string();
    for node in loaded.cluster.nodes.iter() {
        eventually("the version advances", MAX_WAIT, async || {
            let status = status(&node.address).await;
            if status["cluster_version"] == latest { Ok(()) } else { Err(status.to_string()) }
        })
        .await;
    }
    loaded.serves().await;
    assert!(read_rounds(&loaded.cluster.nodes[1].address).await > 0.0);
    gate::opens(&db).await;

    // Neither the store nor the member of a node is opened by the old release.
    let node = &mut loaded.cluster.nodes[2];
    node.terminate().await;
    node.binary = old.to_owned();
    let before = files(&node.data_dir);
    let (members, another) = (node.join.clone(), vec![node.join[0].clone()]);
    for (role, join) in [("store", another), ("placement", members)] {
        node.join = join;
        let (exit, log) = node.spawn(&["--roles", role]).ended().await;
        let errors: Vec<_> = log.lines().filter(|line| !line.contains(" INFO ")).collect();
        assert_eq!((exit.code(), errors.len()), (Some(1), 1), "{log}");
        assert!(errors[0].contains(&format!("{role} has format 4")), "{log}");
    }
    assert!(files(&node.data_dir) == before, "the refused release changed a file");
    loaded.start(2, new).await;
    an_old_node_cannot_join(&mut loaded.cluster, old).await;

    let Loaded { cluster, raw, bank } = loaded;
    let (outcome, transfers) = tokio::join!(raw.stop(), bank.close());
    assert_eq!(outcome.errors, [""; 0], "an error reached a writer");
    outcome.assert_kept(&client).await;
    cluster.operator.replicas_are_equal(REPLICAS, MAX_WAIT).await;
    let (writes, longest) = (outcome.acknowledged, outcome.longest);
    println!("{writes} raw writes, the longest {longest:?}; {transfers} transfers");
}

async fn an_old_node_cannot_join(cluster: &mut Cluster, old: &Path) {
    let store = cluster.nodes.add();
    store.binary = old.to_owned();
    let (exit, log) = store.spawn(&[]).ended().await;
    assert!(exit.code() == Some(1) && log.contains("start it with Esker"), "{log}");
    cluster.knows(3).await;

    let member = cluster.nodes.add();
    member.binary = old.to_owned();
    member.start_with(&["--roles", "placement"]);
    let add = words(format!("placement add late {}", member.address));
    eventually("the member is refused", MAX_WAIT, async || {
        let added = cluster.nodes.run(&add).await;
        assert!(!added.status.success(), "{added:?}");
        if added.errors.contains("start it with Esker") { Ok(()) } else { Err(added.errors) }
    })
    .await;
}
