//! The items that 1db0ae6 had and 256785e lacked, against real nodes.

#![allow(deprecated)]

use std::path::Path;

use esker::node::{NodeConfig, NodeOptions, Roles};
use esker::playground::PlaygroundOptions;
use esker::{ClientError, Error, KvClient, Node, PlacementClient};

use crate::common::process::{Process, free_address};

/// Marks the argument by which a test knows that it is the program that it has started itself.
const PROGRAM: &str = "program-in:";

/// Starts the calling test once more, as a process of its own: `run` takes over the signals and the
/// limits of its process. There [`program_directory`] returns `directory`.
fn spawn_program(test: &str, directory: &Path) -> Process {
    let binary = std::env::current_exe().expect("the test has a binary");
    let test = format!("api::deprecated::{test}");
    let marker = format!("{PROGRAM}{}", directory.display());
    Process::spawn_binary(&binary, &["--exact", "--nocapture", "--quiet", &test, &marker], [])
}

fn program_directory() -> Option<std::path::PathBuf> {
    std::env::args().find_map(|argument| argument.strip_prefix(PROGRAM).map(Into::into))
}

async fn client(address: &str) -> KvClient {
    KvClient::new(PlacementClient::connect(vec![address.to_owned()]).await.expect("it serves"), [])
}

fn block_on(test: impl Future<Output = ()>) {
    tokio::runtime::Runtime::new().expect("a runtime").block_on(test);
}

#[test]
fn node_run_serves_until_a_signal_and_keeps_its_data() {
    if let Some(directory) = program_directory() {
        let address = std::fs::read_to_string(directory.join("address")).expect("it was written");
        let options = NodeOptions {
            data_dir: directory.join("data"),
            listen: address.clone(),
            join: vec![address],
            roles: Some(Roles { placement: true, store: true }),
            labels: vec![("zone".into(), "a".into())],
            config: Some(directory.join("esker.toml")),
        };
        let without_file = NodeOptions { config: Some(directory.join("none")), ..options.clone() };
        assert!(matches!(esker::node::run(without_file), Err(Error::Config(_))));
        return esker::node::run(options).expect("the node starts");
    }
    block_on(async {
        let (directory, address) = (tempfile::tempdir().unwrap(), free_address());
        std::fs::write(directory.path().join("address"), &address).unwrap();
        std::fs::write(directory.path().join("esker.toml"), "workers = 1\n").unwrap();
        for previous in [None, Some("1".into())] {
            let test = "node_run_serves_until_a_signal_and_keeps_its_data";
            let mut program = spawn_program(test, directory.path());
            assert!(program.line_after("ready: node at ").await.starts_with(&address));
            let client = client(&address).await;
            assert_eq!(client.get("runs").await.unwrap(), previous);
            client.put("runs", "1").await.unwrap();
            let stores = client.placement().get_stores(true).await.unwrap();
            assert!(stores[0].labels.iter().any(|it| it.key == "zone" && it.value == "a"));
            program.terminate().await;
        }
    });
}

#[test]
fn playground_run_serves_until_ctrl_c() {
    if let Some(directory) = program_directory() {
        let options =
            PlaygroundOptions { stores: 2, placements: 1, data_dir: Some(directory), port: 0 };
        return esker::playground::run(options).expect("the cluster starts");
    }
    block_on(async {
        let directory = tempfile::tempdir().unwrap();
        let mut program = spawn_program("playground_run_serves_until_ctrl_c", directory.path());
        let client = client(&program.line_after("ready: placement at ").await).await;
        client.put("hello", "world").await.unwrap();
        assert_eq!(client.get("hello").await.unwrap(), Some("world".into()));
        assert_eq!(client.placement().get_stores(true).await.unwrap().len(), 2);
        assert_eq!(program.end_by("INT").await, Some(0));
        assert!(directory.path().join("node-2").is_dir());
    });
}

#[test]
fn serde_reads_every_setting_as_the_configuration_file_does() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for setting in esker::node::SETTINGS {
        let text = format!("{} = {}", setting.name, setting.default);
        std::fs::write(&file, &text).unwrap();
        let config: NodeConfig = toml::from_str(&text).unwrap();
        assert_ne!(config, NodeConfig::default());
        assert_eq!(config, NodeConfig::read(file.path()).unwrap());
    }
    let refused = toml::from_str::<NodeConfig>("blocks = 3").unwrap_err();
    assert!(refused.message().contains("unknown field `blocks`"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn regions_and_peers_have_their_earlier_fields() -> Result<(), ClientError> {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::builder().data_dir(directory.path()).start().await.unwrap();
    let client = node.client().await.unwrap();
    let regions = client.split_region(vec!["g".into(), "m".into()]).await?;
    let middle = regions.iter().find(|region| region.start_key == "g").expect("it was split off");
    assert_eq!(middle.end_key, "m");
    assert_eq!(Some(middle.peers[0].store_id), node.store_id().map(|id| id.0));
    assert!(!middle.peers[0].is_witness);
    node.stop().await;

    let unbounded = esker::model::Region::uninitialized(middle.id);
    assert!(unbounded.start_key.is_empty() && unbounded.end_key.is_empty());
    assert!(esker::model::Peer::witness(middle.peers[0].id, middle.peers[0].store).is_witness);
    Ok(())
}
