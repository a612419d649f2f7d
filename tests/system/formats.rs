//! Tests of stored formats: directories of earlier releases open whole, and those of later ones are
//! refused.
//!
//! `tests/fixtures/make.py` saves the directories, with the binaries of the releases.

pub mod fixture;
mod interruption;
mod leftovers;

use std::fs;

use esker::{Cluster, ClusterOptions};

use self::fixture::{FORMAT_1, Fixture, files, releases};
use crate::common::operator::Operator;
use crate::common::process::{ESKER, Process, free_address, run};
use crate::full_disk::disk::SmallDisk;

#[tokio::test(flavor = "multi_thread")]
async fn the_playground_of_every_release_opens_whole() {
    for release in releases() {
        let (fixture, root) = (Fixture::new(&release, "playground"), tempfile::tempdir().unwrap());
        fixture.unpack(root.path());
        let (process, placement) = Process::playground(ESKER, root.path()).await;
        fixture.assert_served_by(&placement).await;
        let migrated = process.log().matches(" migrated ").count();
        assert_eq!(migrated, if release == FORMAT_1 { 4 } else { 0 }, "{}", process.log());
        process.terminate().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_killed_cluster_of_every_release_has_every_acknowledged_write() {
    for release in releases() {
        let fixture = Fixture::new(&release, "killed");
        let unapplied = fixture.writes_only_in_logs();
        assert!(unapplied >= 25, "{release}: only {unapplied} writes wait in the logs");
        let mut nodes = fixture.nodes();
        nodes.start_all();
        for node in nodes.iter_mut() {
            node.ready().await;
        }
        fixture.assert_served_by(&nodes[0].address).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migrated_playground_keeps_its_data_through_transactions_and_a_restart() {
    let (mut fixture, root) = (Fixture::new(FORMAT_1, "playground"), tempfile::tempdir().unwrap());
    fixture.unpack(root.path());
    let options = ClusterOptions { data_dir: Some(root.path().into()), ..Default::default() };
    let cluster = Cluster::start(options.clone()).await.unwrap();
    // The fixture has raw keys in `lock` and `write` where this key's lock and version go.
    cluster.txn_client().await.unwrap().put("txn/a", "1").await.unwrap();
    fixture.contents.transactions.insert("txn/a".into(), "1".into());
    let operator = Operator::connect(&[cluster.placement_address().to_owned()]).await;
    operator.kv().split_region(["first/5"]).await.unwrap();
    cluster.stop().await;

    let cluster = Cluster::start(options).await.unwrap();
    fixture.assert_served_by(cluster.placement_address()).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_directory_of_a_newer_format_refuses_the_start_and_changes_no_file() {
    for (release, format) in releases().into_iter().zip(5..) {
        let root = tempfile::tempdir().unwrap();
        Fixture::new(&release, "playground").unpack(root.path());
        let ident = format!("format = {format}\nversion = 0.7.0\nowner = unknown\n");
        fs::write(root.path().join("node-1/store/IDENT"), ident).unwrap();
        let before = files(root.path());
        let (playground, address) = (root.path().to_str().unwrap(), free_address());
        let node = format!("{playground}/node-1");
        for command in [
            &["playground", "--data-dir", playground, "--port", "0"][..],
            &["start", "--data-dir", &node, "--listen", &address, "--join", &address],
        ] {
            let refused = run(command).await;
            assert_eq!((refused.status.code(), refused.errors.lines().count()), (Some(1), 1));
            let reason = format!("has format {format}, written by Esker 0.7.0");
            assert!(refused.errors.contains(&reason), "{refused:?}");
            assert!(files(root.path()) == before, "{command:?} has changed a file");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_of_format_1_with_another_join_is_not_migrated() {
    let mut nodes = Fixture::new(FORMAT_1, "killed").nodes();
    nodes[0].join[2] = free_address();
    let before = files(nodes.root());
    let (status, log) = nodes[0].spawn(&[]).ended().await;
    assert!(!status.success() && log.contains("the same --join as before"), "{log}");
    assert!(files(nodes.root()) == before, "a file has changed");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces: mounts a tmpfs"]
async fn a_migration_on_a_full_disk_changes_no_file_and_succeeds_with_more_space() {
    let (fixture, disk) = (Fixture::new(FORMAT_1, "playground"), SmallDisk::mount());
    let root = disk.path().join("playground");
    fixture.unpack(&root);
    let before = files(&root);
    let options = ClusterOptions { data_dir: Some(root.clone()), ..Default::default() };
    // The space runs out at different steps, and in different directories.
    for free_kib in (0..=320).rev().step_by(32) {
        disk.leave(free_kib << 10);
        let error = Cluster::start(options.clone()).await.err().expect("the disk is full");
        let line = error.to_string();
        assert!(error.is_no_space() && !line.contains('\n'), "{line}");
        assert!(line.contains("no data was changed: free about"), "{line}");
        assert!(files(&root) == before, "a file has changed with {free_kib} KiB free");
    }
    disk.free_space();
    let cluster = Cluster::start(options).await.unwrap();
    fixture.assert_served_by(cluster.placement_address()).await;
    cluster.stop().await;
}
