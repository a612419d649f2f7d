//! Disks that fail and directories that vanish, with real processes. Acknowledged writes are never
//! forgotten without an error, and the operator learns which part is lost and what to do.

mod divergence;
mod wal;

use std::fs;
use std::path::{Path, PathBuf};

use crate::common::cluster::{Node, Nodes};
use crate::common::eventually;
use crate::common::http::try_fetch;
use crate::common::operator::Operator;
use crate::common::process::{MAX_WAIT, run};
use esker_rpc::proto::esker::StoreLiveness;
use esker_rpc::proto::metapb::StoreState;

/// Starts `count` nodes, of which the first `members` are placement members.
async fn start(count: usize, members: usize) -> (Nodes, Operator) {
    let mut nodes = Nodes::new(count, members);
    nodes.start_all();
    let operator = nodes.connect().await;
    (nodes, operator)
}

/// Starts a node that must refuse. Returns the line that gives the reason.
async fn refusal(node: &Node, more: &[&str]) -> String {
    let (status, log) = node.spawn(more).ended().await;
    let line = log.lines().last().unwrap_or_default().to_owned();
    assert!(status.code() == Some(1) && line.starts_with("error: "), "{status}: {log}");
    line
}

fn copy(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).expect("a folder");
    }
    fs::create_dir_all(to).expect("a folder");
    for entry in fs::read_dir(from).expect("a folder") {
        let entry = entry.expect("an entry");
        let target = to.join(entry.file_name());
        if entry.file_type().expect("a type").is_dir() {
            copy(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).expect("a file");
        }
    }
}

/// Puts keys that are acknowledged, and remembers them.
async fn put(operator: &Operator, prefix: &str, count: usize) -> Vec<String> {
    let keys: Vec<String> = (0..count).map(|n| format!("{prefix}{n}")).collect();
    for key in &keys {
        operator.kv().put(key.clone(), "kept").await.expect("a write");
    }
    keys
}

async fn all_there(operator: &Operator, keys: &[String]) {
    for key in keys {
        let found = operator.kv().get(key.clone()).await.expect("a read");
        assert_eq!(found.as_deref(), Some(&b"kept"[..]), "{key} is lost");
    }
}

/// The stores that placement knows and that were not removed.
async fn stores(operator: &Operator) -> Vec<(u64, String)> {
    let stores = operator.placement().calls().get_stores(true).await.expect("placement responds");
    stores.into_iter().map(|store| (store.id, store.address)).collect()
}

/// Waits until `count` stores are known, and returns them.
async fn stores_are(operator: &Operator, count: usize) -> Vec<(u64, String)> {
    eventually("the stores are known", MAX_WAIT, async || {
        let known = stores(operator).await;
        (known.len() == count).then(|| known.clone()).ok_or_else(|| format!("{known:?}"))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_lost_a_part_of_its_durable_state_refuses_to_start_and_says_which() {
    // The placement driver on a node of its own, and three stores.
    let (mut nodes, operator) = start(4, 1).await;
    stores_are(&operator, 4).await;
    operator.whole(3, MAX_WAIT).await;
    let keys = put(&operator, "key", 5).await;
    let lost = 3;
    nodes[lost].kill().await;
    let folder = nodes[lost].data_dir.join("store");
    let whole = nodes.root().join("whole");
    copy(&folder, &whole);
    for (parts, named) in [
        (&["log"][..], "log"),
        (&["kv"], "kv"),
        (&["kv", "log"], "kv"),
        (&["IDENT"], "IDENT"),
        (&["IDENT", "kv"], "IDENT"),
    ] {
        for part in parts {
            let part = folder.join(part);
            if part.is_dir() {
                fs::remove_dir_all(part).expect("a folder");
            } else {
                fs::remove_file(part).expect("a file");
            }
        }
        let line = refusal(&nodes[lost], &[]).await;
        assert!(line.contains(&folder.join(named).display().to_string()), "{parts:?}: {line}");
        assert!(line.contains("--replace"), "{parts:?}: {line}");
        copy(&whole, &folder);
    }
    // The whole directory is lost: it is empty, at an address that is taken. Nothing is made in it.
    fs::remove_dir_all(&folder).expect("a folder");
    let line = refusal(&nodes[lost], &[]).await;
    assert!(line.contains(&nodes[lost].address) && line.contains("--replace"), "{line}");
    assert!(!folder.join("IDENT").exists(), "half made");
    copy(&whole, &folder);
    // When it is whole again, the node starts, and everything is there.
    nodes[lost].start();
    operator.whole(3, MAX_WAIT).await;
    all_there(&operator, &keys).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_yesterday_is_refused_and_a_lost_store_is_replaced() {
    let (mut nodes, operator) = start(4, 1).await;
    operator.whole(3, MAX_WAIT).await;
    let lost = 3;
    eventually("the store is known", MAX_WAIT, async || {
        let known = stores(&operator).await;
        let there = known.iter().any(|(_, address)| *address == nodes[lost].address);
        there.then_some(()).ok_or_else(|| format!("{known:?}"))
    })
    .await;
    let old = operator.store_at(&nodes[lost].address).await;
    // A copy of a store that was stopped well, which then goes on for a while.
    nodes[lost].terminate().await;
    let folder = nodes[lost].data_dir.join("store");
    let yesterday = nodes.root().join("yesterday");
    copy(&folder, &yesterday);
    let mut process = nodes[lost].spawn(&[]);
    process.line_after("ready: node at ").await;
    process.kill().await;
    copy(&yesterday, &folder);
    let line = refusal(&nodes[lost], &[]).await;
    assert!(line.contains("older copy") && line.contains(&format!("store {old}")), "{line}");

    // The store is lost permanently. Another store takes its place, and the old one is gone forever.
    fs::remove_dir_all(&folder).expect("a folder");
    let mut process = nodes[lost].spawn(&["--replace"]);
    process.line_after("ready: node at ").await;
    let new = operator.store_at(&nodes[lost].address).await;
    assert_ne!(new, old, "the new store took the id of the old one");
    let all = operator.placement().calls().get_stores(false).await.expect("placement responds");
    let state = all.iter().find(|store| store.id == old).map(|store| store.state());
    assert_eq!(state, Some(StoreState::Tombstone));
    process.terminate().await;
    copy(&yesterday, &folder);
    let line = refusal(&nodes[lost], &[]).await;
    assert!(line.contains(&format!("store {old} was removed")), "{line}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_a_region_needs_is_not_replaced_and_returns_with_its_disk() {
    let (mut nodes, operator) = start(3, 1).await;
    operator.whole(3, MAX_WAIT).await;
    operator.kv().put("key", "value").await.expect("a write");
    nodes[1].kill().await;
    nodes[2].kill().await;
    eventually("placement misses both stores", MAX_WAIT, async || {
        let states =
            operator.placement().calls().store_states().await.map_err(|it| it.to_string())?;
        let silent = states.iter().filter(|it| it.liveness() == StoreLiveness::Disconnected);
        if silent.count() == 2 { Ok(()) } else { Err(format!("{states:?}")) }
    })
    .await;

    let unmounted = nodes.root().join("unmounted");
    let disk = std::mem::replace(&mut nodes[2].data_dir, unmounted);
    let line = refusal(&nodes[2], &["--replace"]).await;
    assert!(line.contains("is not replaced") && line.contains("no majority"), "{line}");

    nodes[2].data_dir = disk;
    nodes[2].start();
    eventually("the key is served again", MAX_WAIT, async || {
        let value = operator.kv().get("key").await.map_err(|error| error.to_string())?;
        assert_eq!(value.as_deref(), Some(&b"value"[..]));
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_lost_its_directory_never_votes_itself_a_new_group_and_is_replaced() {
    let mut nodes = Nodes::new(4, 3);
    for member in 0..3 {
        nodes[member].start();
    }
    let operator = nodes.connect().await;
    operator.whole(3, MAX_WAIT).await;
    let keys = put(&operator, "key", 5).await;
    // The fourth node is registered while the second one is away.
    nodes[1].kill().await;
    nodes[3].start();
    let before = stores_are(&operator, 4).await;
    let timestamp = operator.placement().tso(1).await.expect("a timestamp");
    let id = operator.placement().alloc_id(1).await.expect("an id").start;
    nodes[0].kill().await;
    nodes[2].kill().await;
    // The third node, which knew of it, loses everything. The second one, which did not, returns.
    fs::remove_dir_all(&nodes[2].data_dir).expect("a folder");
    nodes[1].start();
    nodes[2].start();
    eventually("the third member says that it waits", MAX_WAIT, async || {
        let log = nodes[2].process().log();
        let says = log.contains("esker placement replace placement-");
        says.then_some(()).ok_or(log)
    })
    .await;
    // Two of three run, but one of them has no memory: there is no leader.
    let asked = run(&["placement", "tso", "--placement", &nodes[1].address]).await;
    assert_eq!(asked.status.code(), Some(1), "{asked:?}");

    nodes[0].start();
    let operator = nodes.connect().await;
    assert_eq!(stores(&operator).await, before, "placement forgot or invented a store");
    let later = operator.placement().tso(1).await.expect("a timestamp");
    assert!(later > timestamp, "timestamps went back");
    let next = operator.placement().alloc_id(1).await.expect("an id").start;
    assert!(next > id, "id {next} after {id}");
    all_there(&operator, &keys).await;

    // With a command the third member joins again, under a new id.
    let members = operator.placement().calls().get_members().await.expect("a response").members;
    let address = format!("http://{}", nodes[2].address);
    let lost = members.iter().find(|m| m.client_urls.contains(&address)).expect("a member");
    let first = nodes[0].address.clone();
    let placement = ["--placement", &first];
    let refused = run(&["placement", "replace", "placement-9", placement[0], placement[1]]).await;
    assert!(
        refused.status.code() == Some(1) && refused.errors.contains("placement-9"),
        "{refused:?}"
    );
    let done = run(&["placement", "replace", &lost.name, placement[0], placement[1]]).await;
    assert!(done.status.success(), "{done:?}");
    let members = operator.placement().calls().get_members().await.expect("a response").members;
    let again = members.iter().find(|m| m.client_urls.contains(&address)).expect("a member");
    assert!(members.len() == 3 && again.name == lost.name && again.member_id > 3, "{members:?}");
    let twice = run(&["placement", "replace", &lost.name, placement[0], placement[1]]).await;
    assert!(twice.status.code() == Some(1), "{twice:?}");

    // It is a full member: with it and one other the group goes on, after restarts, too.
    nodes[0].terminate().await;
    nodes[2].kill().await;
    nodes[2].start();
    let operator = Operator::connect(&nodes[0].join[1..]).await;
    let last = operator.placement().tso(1).await.expect("a timestamp");
    assert!(last > later);
    assert_eq!(stores(&operator).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_directory_is_not_whole_refuses_and_a_lone_one_is_never_bootstrapped_again()
{
    let (mut nodes, operator) = start(1, 1).await;
    operator.whole(1, MAX_WAIT).await;
    nodes[0].kill().await;
    let folder = nodes[0].data_dir.join("placement");
    let whole = nodes.root().join("whole");
    copy(&folder, &whole);
    for part in ["log", "kv"] {
        fs::remove_dir_all(folder.join(part)).expect("a folder");
        let line = refusal(&nodes[0], &[]).await;
        assert!(line.contains("placement member 1") && line.contains(part), "{line}");
        assert!(line.contains("esker placement replace"), "{line}");
        copy(&whole, &folder);
    }
    fs::remove_file(folder.join("MEMBERS")).expect("a file");
    assert!(refusal(&nodes[0], &[]).await.contains("MEMBERS"));
    // Its store was in use: this is no new cluster.
    fs::remove_dir_all(&folder).expect("a folder");
    let line = refusal(&nodes[0], &[]).await;
    assert!(line.contains(&folder.display().to_string()) && line.contains("empty"), "{line}");
    copy(&whole, &folder);
    nodes[0].start();
    operator.whole(1, MAX_WAIT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lone_member_whose_disk_vanished_bootstraps_no_second_cluster() {
    let (mut nodes, operator) = start(2, 1).await;
    stores_are(&operator, 2).await;
    let keys = put(&operator, "key", 5).await;
    nodes[0].kill().await;
    let (folder, whole) = (nodes[0].data_dir.clone(), nodes.root().join("whole"));
    fs::rename(&folder, &whole).expect("a folder");
    // The other store still asks for its cluster.
    let line = refusal(&nodes[0], &[]).await;
    assert!(line.contains("is asked for at its address") && line.contains("placement"), "{line}");
    // The member remembers that when no store asks any more.
    nodes[1].kill().await;
    let line = refusal(&nodes[0], &[]).await;
    assert!(line.contains("is asked for at its address"), "{line}");
    fs::remove_dir_all(&folder).expect("a folder");
    fs::rename(&whole, &folder).expect("a folder");
    nodes[0].start();
    nodes[1].start();
    let operator = nodes.connect().await;
    all_there(&operator, &keys).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_copy_of_a_members_directory_and_another_members_are_refused() {
    let (mut nodes, operator) = start(3, 3).await;
    operator.whole(3, MAX_WAIT).await;
    nodes[2].terminate().await;
    let folder = nodes[2].data_dir.join("placement");
    let (yesterday, newest) = (nodes.root().join("yesterday"), nodes.root().join("newest"));
    copy(&folder, &yesterday);
    let mut process = nodes[2].spawn(&[]);
    process.line_after("ready: node at ").await;
    process.kill().await;
    copy(&folder, &newest);
    copy(&yesterday, &folder);
    let line = refusal(&nodes[2], &[]).await;
    assert!(line.contains("older copy") && line.contains("esker placement replace"), "{line}");
    nodes[1].terminate().await;
    copy(&nodes[1].data_dir.join("placement"), &folder);
    let line = refusal(&nodes[2], &[]).await;
    assert!(line.contains("is the directory of member placement-"), "{line}");
    copy(&newest, &folder);
    nodes[1].start();
    let mut process = nodes[2].spawn(&[]);
    process.line_after("ready: node at ").await;
    process.terminate().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_whose_copy_was_started_elsewhere_ends() {
    let (mut nodes, operator) = start(2, 1).await;
    stores_are(&operator, 2).await;
    let mut original = nodes[1].take_process();
    original.line_after("ready: node at ").await;
    original.freeze().await;
    let elsewhere = nodes.add().data_dir.clone();
    copy(&nodes[1].data_dir, &elsewhere);
    let mut moved = nodes[2].spawn(&[]);
    moved.line_after("ready: node at ").await;
    original.thaw().await;
    // Placement may notice first, or a leader that finds its log shorter.
    let (status, log) = original.ended().await;
    let why = ["from a copy of its data directory", "its disk has lost data"];
    assert!(!status.success() && why.iter().any(|why| log.contains(why)), "{log}");
    moved.terminate().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_store_leaves_nothing_behind_and_the_only_one_is_not_replaced() {
    let mut nodes = Nodes::new(2, 1);
    nodes[0].start_with(&["--roles", "placement"]);
    nodes[1].start();
    let operator = nodes.connect().await;
    operator.whole(1, MAX_WAIT).await;
    nodes[1].kill().await;
    let store = nodes[1].data_dir.join("store");
    fs::remove_dir_all(&store).expect("a folder");
    for (more, why) in [(&[][..], "is the address of store"), (&["--replace"], "the only one")] {
        let line = refusal(&nodes[1], more).await;
        assert!(line.contains(why), "{line}");
        assert!(!store.exists(), "{more:?} left something behind");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_store_sheds_its_leaders_names_the_file_and_does_not_open_again() {
    let (mut nodes, operator) = start(4, 1).await;
    operator.whole(3, MAX_WAIT).await;
    let keys = put(&operator, "key", 200).await;
    // The data must be on disk, and not in a cache, so the store is stopped cleanly and started
    // again.
    let regions = operator.regions().await;
    let holder = regions[0].region.peers.iter().map(|peer| peer.store.0);
    let mut victim = None;
    for store in holder {
        let address = operator.address(store).await.expect("placement knows it");
        let node = nodes.iter().position(|node| node.address == address).expect("one of ours");
        if node != 0 {
            victim = Some((node, store));
        }
    }
    let (node, store) = victim.expect("two of three replicas are not on the first node");
    nodes[node].terminate().await;
    let kv = nodes[node].data_dir.join("store/kv");
    let mut spoilt = 0;
    for entry in fs::read_dir(&kv).expect("a folder") {
        let path = entry.expect("an entry").path();
        if path.extension().is_none_or(|extension| extension != "sst") {
            continue;
        }
        let mut bytes = fs::read(&path).expect("a file");
        // Only the users' data of the load is corrupted. The store's own records stay as they are.
        let marker = b"kept";
        if let Some(at) = bytes.windows(marker.len()).position(|window| window == marker) {
            bytes[at] ^= 0x55;
            fs::write(&path, bytes).expect("a file");
            spoilt += 1;
        }
    }
    assert!(spoilt > 0, "no file of {} holds the keys", kv.display());
    nodes[node].start();
    operator.whole(3, MAX_WAIT).await;
    // The store leads, and gets reads.
    eventually("the corruption is detected", MAX_WAIT, async || {
        let region = operator.regions().await.remove(0);
        if region.leader.is_none_or(|leader| leader.store.0 != store) {
            let _ = operator.transfer_leader(&region, store).await;
        }
        all_there(&operator, &keys).await;
        let log = nodes[node].process().log();
        log.contains("stops serving, its data is corrupt").then_some(()).ok_or(log)
    })
    .await;
    // No client got wrong data, and another store leads the region.
    all_there(&operator, &keys).await;
    eventually("the operator sees which file", MAX_WAIT, async || {
        let listed = run(&["store", "list", "--placement", &nodes[0].address]).await;
        let metrics = try_fetch(&nodes[node].address, "/metrics").await;
        let metrics = metrics.map_err(|error| error.to_string())?;
        let seen = listed.output.contains("damaged") && metrics.contains("esker_store_damaged 1");
        seen.then_some(()).ok_or_else(|| format!("{}\n{metrics}", listed.output))
    })
    .await;
    nodes[node].terminate().await;
    let line = refusal(&nodes[node], &[]).await;
    assert!(line.contains(".sst") && line.contains("--replace"), "{line}");
    fs::remove_dir_all(&nodes[node].data_dir).expect("a folder");
    nodes[node].start_with(&["--replace"]);
    nodes[node].ready().await;
    operator.whole(3, MAX_WAIT).await;
    all_there(&operator, &keys).await;
}
