//! Error kinds, and settings that `NodeConfig` has no field for.

use std::io;

use esker::error::{Cause, DirError};
use esker::model::StoreId;
use esker::{Cluster, ClusterOptions, Error, ErrorKind, Node, NodeConfig, NodeSettings};

use crate::common::process::{Process, free_address, run};

#[tokio::test(flavor = "multi_thread")]
async fn the_errors_of_a_node_and_its_clients_have_kinds() {
    let root = tempfile::tempdir().unwrap();
    let builder = |name| Node::builder().data_dir(root.path().join(name));
    let node = builder("one").start().await.unwrap();
    for (refused, kind) in [
        (Node::builder(), ErrorKind::InvalidInput),
        (builder("one"), ErrorKind::InUse),
        (builder("two").listen(node.address()), ErrorKind::InUse),
    ] {
        let error = refused.start().await.err().expect("it cannot start");
        assert_eq!(error.kind(), kind, "{error}");
    }
    let unknown = node.placement().get_store(StoreId(1 << 40)).await.unwrap_err();
    assert_eq!(unknown.kind(), ErrorKind::NotFound, "{unknown}");
    assert_eq!(Error::from(unknown).kind(), ErrorKind::NotFound);
    node.stop().await;
}

#[test]
fn a_new_cause_is_told_apart_from_the_variant_that_carries_it() {
    let cause = || Cause::new(ErrorKind::Migration, "free some space");
    let file = |source| Error::File { what: "cannot migrate", path: "data".into(), source };
    let error = file(io::Error::new(io::ErrorKind::StorageFull, cause()));
    assert_eq!(error.to_string(), "cannot migrate data: free some space");
    assert!(error.kind() == ErrorKind::Migration && error.is_no_space());
    assert_eq!(file(io::ErrorKind::StorageFull.into()).kind(), ErrorKind::NoSpace);
    assert_eq!(file(io::Error::other("refused")).kind(), ErrorKind::Io);

    let source = io::Error::other(cause());
    let error = Error::from(DirError::Io { path: "data".into(), what: "migrating", source });
    assert_eq!(error.kind(), ErrorKind::Migration);
    assert_eq!(Error::from(cause()).kind(), ErrorKind::Migration);
}

#[test]
fn a_later_setting_is_read_beside_the_others_and_never_ignored() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "workers = 3\nmax-descriptors = 512\n").unwrap();
    let mut settings = NodeSettings::read(file.path()).unwrap();
    assert_eq!((settings.config.workers, settings.max_descriptors), (Some(3), Some(512)));
    let refused = NodeConfig::read(file.path()).unwrap_err().to_string();
    assert!(refused.contains("line 2: `max-descriptors` needs `NodeSettings::read`"), "{refused}");

    settings.set("workers", "4").unwrap();
    settings.set("max-descriptors", "1_024").unwrap();
    for (name, value, reason) in [
        ("workers", "many", "workers = many is out of range"),
        ("max-descriptors", "1", "max-descriptors = 1 is out of range"),
        ("blocks", "3", "there is no setting `blocks`"),
    ] {
        let refused = settings.set(name, value).unwrap_err();
        assert!(refused.message.starts_with(reason), "{refused}");
    }
    assert_eq!((settings.config.workers, settings.max_descriptors), (Some(4), Some(1_024)));

    std::fs::write(&file, "\nmax-descriptors = true\n").unwrap();
    let refused = NodeSettings::read(file.path()).unwrap_err().to_string();
    assert!(refused.contains("line 2: max-descriptors = true is out of range"), "{refused}");
}

#[tokio::test]
async fn a_setting_on_the_command_line_wins_over_the_file() {
    let (root, address) = (tempfile::tempdir().unwrap(), free_address());
    let file = root.path().join("esker.toml");
    std::fs::write(&file, "region-mib = 8\nregion-max-mib = 16\nmax-descriptors = 512\n").unwrap();
    let (data, file) = (root.path().to_str().unwrap(), file.to_str().unwrap());
    let node = ["start", "--data-dir", data, "--listen", &address, "--join", &address];
    let flags = ["--config", file, "--set", "region-max-mib=4"];
    let (status, log) = Process::spawn(&[&node[..], &flags[..]].concat()).ended().await;
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(log.contains("region-max-mib (4) must be at least region-mib (8)"), "{log}");

    let refused = run(&["start", "--set", "blocks=3"]).await;
    assert_eq!(refused.status.code(), Some(2));
    assert!(refused.errors.contains("there is no setting `blocks`"), "{}", refused.errors);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_nodes_of_a_cluster_take_what_their_builders_take() {
    let options = ClusterOptions { stores: 2, ..ClusterOptions::default() };
    let cluster = Cluster::start_with(options, |number, node| {
        node.labels(vec![("zone".into(), format!("z{number}"))])
    });
    let cluster = cluster.await.unwrap();
    for (number, node) in cluster.nodes().iter().enumerate() {
        let (store, _) = cluster.placement().get_store(node.store_id().unwrap()).await.unwrap();
        assert!(store.labels.iter().any(|label| label.value == format!("z{number}")), "{store:?}");
    }
    cluster.stop().await;
}
