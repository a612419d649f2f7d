//! `esker backup`, as a user runs it.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use esker_client::kv::KeyTtl;

use super::*;
use crate::common::certs::{ADMIN, Certs};
use crate::common::eventually;
use crate::common::http::{create_keyspace, metric};
use crate::common::process::MAX_WAIT;

/// All files and folders below a folder.
fn paths_below(folder: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| [paths_below(&path), vec![path]].concat()).collect()
}

fn data_files(folder: &Path) -> Vec<PathBuf> {
    let paths = paths_below(folder).into_iter();
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "data")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_and_exports_are_private_also_in_a_public_folder() {
    let (source, folder) = (Site::start(1).await, tempfile::tempdir().unwrap());
    let (url, replaced) = (folder.path().display(), folder.path().join("old.csv"));
    source.fill(numbered("k", 2, 1)).await;
    std::fs::write(&replaced, "").unwrap();
    std::fs::set_permissions(&replaced, Permissions::from_mode(0o644)).unwrap();
    std::fs::set_permissions(folder.path(), Permissions::from_mode(0o755)).unwrap();
    for line in [
        format!("backup create {url}"),
        format!("export {url}/new.csv"),
        format!("export {url}/old.csv"),
    ] {
        source.json(&line).await;
    }
    assert_eq!(data_files(folder.path()).len(), 2);
    for path in paths_below(folder.path()) {
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o077, 0, "{path:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_restored_whole_into_one_of_another_shape() {
    let (source, target) = tokio::join!(Site::start(1), Site::start(3));
    let folder = tempfile::tempdir().unwrap();
    let url = format!("{}/backups", folder.path().display());
    source.fill(numbered("k", 1_000, 9_000)).await;
    for key in [&b"\0"[..], b"\0\0\0\0\0\0\0\0", b"\xff", b"\xff\xff\xff\xff\xff\xff\xff\xff\xff"] {
        source.txn.put([key, b"t"].concat(), "").await.unwrap();
        source.kv.put(key, "").await.unwrap();
    }
    source.kv.put_with_ttl("session", "open", 3_600).await.unwrap();
    source.json("config set merge-below-mib 7").await;
    source.json("rule set hot --from k --to l --voters 1").await;

    let created = source.json(&format!("backup create {url} --rate-limit off")).await;
    assert_eq!(
        (&created["kind"], &created["totals"]["txn_records"]),
        (&"full".into(), &1_004.into())
    );
    assert_eq!(source.barriers().await, [""; 0]);
    eventually("the age is a metric", MAX_WAIT, async || {
        metric(source.address(), "esker_backup_age_seconds")
            .await
            .filter(|age| age.is_finite())
            .ok_or("none".to_owned())
    })
    .await;
    // These need no cluster.
    for command in ["list", "show", "verify"] {
        let finished = run(&["backup", command, &url, "--placement", "127.0.0.1:1"]).await;
        assert!(finished.status.success() && finished.output.contains("KiB"), "{finished:?}");
    }

    let restored = target.json(&format!("backup restore {url}")).await;
    assert_eq!((&restored["id"], &restored["raw_records"]), (&created["id"], &1_005.into()));
    assert!(target.txn_pairs().await == source.txn_pairs().await);
    assert!(target.raw_pairs().await == source.raw_pairs().await);
    let ttl = target.kv.get_ttl("session").await.unwrap();
    assert!(
        matches!(ttl, KeyTtl::Left(left) if (3_000..=3_601).contains(&left.as_secs())),
        "{ttl:?}"
    );
    assert_eq!(target.json("config show merge-below-mib").await[0]["value"], 7);
    assert!(target.json("rule list").await.to_string().contains("\"hot\""));
    let regions = target.json("region list").await.to_string();
    assert!(regions.contains("\"k09"), "it was not split: {regions}");

    let refusal = target.refusal(&format!("backup restore {url}")).await;
    assert!(refusal.contains("the target holds data"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_or_a_range_is_restored_beside_other_data() {
    let (source, target) = tokio::join!(Site::start(1), Site::start(1));
    let folder = tempfile::tempdir().unwrap();
    let url = folder.path().display();
    source.fill([numbered("a", 3, 1), numbered("b", 3, 1)].concat()).await;
    for name in ["first", "shop"] {
        create_keyspace(source.address(), name).await;
        source.put_in(name, "apple", name).await;
        source.put_in(name, "pear", name).await;
    }
    source.json(&format!("backup create {url}")).await;
    target.fill(numbered("b", 1, 5)).await;

    target.json(&format!("backup restore {url} --keyspace shop --to b")).await;
    assert_eq!(target.get_in("shop", "apple").await.as_deref(), Some("shop"));
    assert_eq!(target.get_in("shop", "pear").await, None);
    let other = target.kv.placement().calls().load_keyspace("first").await;
    assert_eq!(other.unwrap_err().kind(), esker::ErrorKind::NotFound);
    let restored = target.json(&format!("backup restore {url} --prefix a --raw")).await;
    assert_eq!((&restored["txn_records"], &restored["raw_records"]), (&0.into(), &3.into()));
    assert_eq!(target.kv.get("a0002-raw").await.unwrap().unwrap(), "2");
    for (flags, cause) in [("--prefix b", "key `b0000`"), ("--keyspace none", "no keyspace `none`")]
    {
        let refusal = target.refusal(&format!("backup restore {url} {flags}")).await;
        assert!(refusal.contains(cause), "{refusal}");
    }

    let part = source.json(&format!("backup create {url} --keyspace first")).await;
    assert_eq!(part["totals"]["txn_records"], 2);
    assert!(
        target.refusal(&format!("backup restore {url}")).await.contains("choose one with --id")
    );
    target.json(&format!("backup restore {url} --id {}", part["id"].as_str().unwrap())).await;
    assert_eq!(target.get_in("first", "pear").await.as_deref(), Some("first"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_chooses_among_two_clusters_only_by_an_id_or_a_timestamp() {
    let (old, new, target) = tokio::join!(Site::start(1), Site::start(1), Site::start(1));
    let folder = tempfile::tempdir().unwrap();
    let url = folder.path().display();
    let mut timestamps = Vec::new();
    for (site, value) in [(&old, "old"), (&new, "new")] {
        create_keyspace(site.address(), "shop").await;
        site.put_in("shop", "apple", value).await;
        let created = site.json(&format!("backup create {url}")).await;
        timestamps.push(created["timestamp"].to_string().replace('"', ""));
    }
    for flags in ["", " --keyspace shop", " --txn"] {
        let refusal = target.refusal(&format!("backup restore {url}{flags}")).await;
        assert!(refusal.contains("several clusters") && refusal.contains("--id"), "{refusal}");
    }
    target.json(&format!("backup restore {url} --keyspace shop --at {}", timestamps[0])).await;
    assert_eq!(target.get_in("shop", "apple").await.as_deref(), Some("old"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_faulty_file_stops_a_restore_which_is_marked_only_once_it_has_begun() {
    let (source, target) = tokio::join!(Site::start(1), Site::start(1));
    let folder = tempfile::tempdir().unwrap();
    let line = format!("backup restore {}", folder.path().display());
    source.fill(numbered("k", 10, 10)).await;
    source.json(&format!("backup create {}", folder.path().display())).await;
    let file = data_files(folder.path()).pop().unwrap().canonicalize().unwrap();
    let (name, mut content) = (file.to_str().unwrap(), std::fs::read(&file).unwrap());

    std::fs::write(&file, &content[1..]).unwrap();
    assert!(target.refusal(&line).await.contains(&format!("{name} is truncated")));
    assert!(target.refusal(&format!("{line} --abort")).await.contains("nothing was deleted"));

    *content.last_mut().unwrap() ^= 1;
    std::fs::write(&file, &content).unwrap();
    assert!(target.refusal(&line).await.contains(&format!("{name} was altered")));
    eventually("the status shows the restore", MAX_WAIT, async || {
        let status = target.run("status").await.output;
        if status.contains("restore") { Ok(()) } else { Err(status) }
    })
    .await;
    // Its keys may still be empty, and the abort would delete what another restore put there.
    assert!(target.refusal(&format!("{line} --prefix z")).await.contains("one at a time"));
    let is_marker = |path: &PathBuf| path.to_string_lossy().contains("/restoring-");
    assert!(paths_below(folder.path()).iter().any(is_marker));
    target.json(&format!("{line} --abort")).await;
    assert!(!paths_below(folder.path()).iter().any(is_marker));
    assert_eq!((target.txn_pairs().await.len(), target.raw_pairs().await.len()), (0, 0));
    assert!(target.refusal("backup unmark any").await.contains("the cluster has: none"));
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn a_backup_to_a_full_disk_names_the_file_and_resumes_when_there_is_space() {
    let (source, disk) = (Site::start(1).await, crate::full_disk::disk::SmallDisk::mount());
    let url = format!("{}/backups", disk.path().display());
    let noise: Vec<u8> = (0..1 << 20).map(|_| rand::random()).collect();
    source.kv.put("noise", noise).await.unwrap();
    disk.leave(256 << 10);
    let refusal = source.refusal(&format!("backup create {url}")).await;
    assert!(refusal.contains(".data: No space left"), "{refusal}");
    assert_eq!(source.json(&format!("backup list {url}")).await[0]["state"], "incomplete");

    disk.free_space();
    assert_eq!(source.json(&format!("backup create {url}")).await["resumed"], true);
    assert_eq!(source.json(&format!("backup verify {url}")).await["totals"]["raw_records"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secure_cluster_lets_only_an_admin_back_up_and_restore() {
    let certs = Certs::new().await;
    certs.client("app", &["--role", "client"]).await;
    let (cluster, folder) = (certs.embedded(1).await, tempfile::tempdir().unwrap());
    let (address, url) = (cluster.placement_address(), folder.path().to_str().unwrap());
    let succeeds = async |name: &str, words: &[&str]| {
        let finished = certs.command(name, address, words).await;
        assert!(finished.status.success(), "{words:?}: {finished:?}");
        finished.output
    };
    let is_denied = async |words: &[&str]| {
        let finished = certs.command("app", address, words).await;
        assert!(!finished.status.success() && finished.errors.contains("admin"), "{finished:?}");
    };
    succeeds("app", &["kv", "put", "key", "value"]).await;
    succeeds("app", &["txn", "put", "other", "value"]).await;
    is_denied(&["backup", "create", url]).await;
    assert!(data_files(folder.path()).is_empty());
    succeeds(ADMIN, &["backup", "create", url, "--consistent"]).await;

    succeeds("app", &["kv", "delete", "key"]).await;
    succeeds("app", &["txn", "delete", "other"]).await;
    is_denied(&["backup", "restore", url]).await;
    succeeds(ADMIN, &["backup", "restore", url]).await;
    assert_eq!(succeeds("app", &["kv", "get", "key"]).await.trim(), "value");
}
