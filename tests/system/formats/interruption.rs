//! Tests of interrupted migrations. A migration survives SIGKILL before each call that syncs,
//! renames, links or removes a file.
//!
//! One node of the killed cluster is started alone. It migrates its store and its placement member and
//! then waits for the other members, so its engines hold exactly what the migration has left.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use esker_engine::{Cf, DataDir, EngineOptions, Engines, Kind};

use super::fixture::{FORMAT_1, Fixture, files};
use crate::common::cluster::Node;
use crate::common::eventually;
use crate::common::process::{MAX_WAIT, library};

const PARTS: [(&str, Kind); 2] = [("store", Kind::Store), ("placement", Kind::Member)];

/// How far the migration of a directory has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Staging,
    Installing,
    CleaningUp,
    Done,
}

fn phase(folder: &Path) -> Phase {
    let ident = fs::read_to_string(folder.join("IDENT")).unwrap();
    if ident.contains("format = 1\n") {
        Phase::Staging
    } else if ident.contains("migrating-from") {
        Phase::Installing
    } else if folder.join("migration").exists() {
        Phase::CleaningUp
    } else {
        Phase::Done
    }
}

fn is_migrated(node: &Path) -> bool {
    PARTS.iter().all(|(part, _)| phase(&node.join(part)) == Phase::Done)
}

/// Starts the node, and kills it when it is migrated, unless it has died before.
async fn run_migration(node: &Node) {
    let mut process = node.spawn(&[]);
    eventually("the migration ends", MAX_WAIT, async || {
        if is_migrated(&node.data_dir) || !process.still_runs() {
            Ok(())
        } else {
            Err(process.log())
        }
    })
    .await;
    if process.still_runs() {
        process.kill().await;
    }
}

/// All that a node has stored, except the marks, which are random.
fn content(node: &Path) -> BTreeMap<String, Vec<u8>> {
    let members = fs::read(node.join("placement/MEMBERS")).unwrap();
    let mut content = BTreeMap::from([("MEMBERS".to_owned(), members)]);
    for (part, kind) in PARTS {
        let directory = DataDir::open(&node.join(part), kind).unwrap();
        let Engines { kv, log } = directory.open_engines(&EngineOptions::default()).unwrap();
        for cf in Cf::ALL {
            let mut pairs =
                kv.snapshot().iter(cf, if cf == Cf::Meta { b"\x01" } else { b"" }, None);
            pairs.seek_to_first();
            while pairs.valid().unwrap() {
                content.insert(format!("{part} {cf} {:?}", pairs.key()), pairs.value().to_vec());
                pairs.next();
            }
        }
        let mut states = Vec::new();
        log.states(|group, state| states.push((group, state.to_vec()))).unwrap();
        for (group, state) in states {
            content.insert(format!("{part} state {group}"), state);
            let Some((first, last)) = log.bounds(group).unwrap() else { continue };
            for (index, entry) in log.entries(group, first, last + 1, usize::MAX).unwrap() {
                content.insert(format!("{part} entry {group} {index}"), entry.to_vec());
            }
        }
    }
    content
}

/// Kills a migration before every `stride`th step. Returns the phases in which it was killed.
async fn interrupt(stride: usize) -> BTreeSet<Phase> {
    let fixture = Fixture::new(FORMAT_1, "killed");
    let mut nodes = fixture.nodes();
    let library = library("formats/crash.c", nodes.root()).await;
    let node = &mut nodes[0];
    let saved = node.data_dir.parent().unwrap().to_owned();
    let original = PARTS.map(|(part, _)| files(&node.data_dir.join(part)));
    run_migration(node).await;
    let expected = content(&node.data_dir);
    assert!(expected.len() > 300, "only {} records", expected.len());

    let mut phases = BTreeSet::new();
    for step in (1..).step_by(stride) {
        fs::remove_dir_all(&saved).unwrap();
        fixture.unpack_at(&saved, &node.join);
        let number = PathBuf::from(step.to_string());
        node.env = vec![("LD_PRELOAD", library.clone()), ("ESKER_TEST_STEP", number)];
        run_migration(node).await;
        if is_migrated(&node.data_dir) {
            println!("a migration has fewer than {step} steps");
            break;
        }
        for ((part, _), original) in PARTS.iter().zip(&original) {
            let folder = node.data_dir.join(part);
            phases.insert(phase(&folder));
            if phase(&folder) == Phase::Staging {
                let now = files(&folder);
                let changed = original.iter().find(|(path, old)| now.get(*path) != Some(*old));
                assert_eq!(changed.map(|(path, _)| path), None, "killed before step {step}");
            }
        }
        node.env.clear();
        run_migration(node).await;
        assert!(is_migrated(&node.data_dir), "no start after a kill before step {step}");
        assert!(content(&node.data_dir) == expected, "killed before step {step}");
    }
    phases
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_survives_a_kill_before_and_after_its_commit() {
    // The store's installation has more steps than this: it unlinks and links each of 25 files.
    let phases = interrupt(41).await;
    assert!(phases.contains(&Phase::Staging) && phases.contains(&Phase::Installing), "{phases:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_migration_survives_a_kill_at_every_step() {
    let all = [Phase::Staging, Phase::Installing, Phase::CleaningUp, Phase::Done];
    assert_eq!(interrupt(1).await, BTreeSet::from(all));
}
