//! The log of a node, as an operator or a log collector reads it.

use std::path::Path;

use serde_json::Value;

use crate::common::process::{ESKER, Process, free_address, run_with};

fn node(root: &Path, address: &str, join: &[String], more: &[&str]) -> Process {
    let directory = root.join(address.replace(':', "-"));
    let (directory, join) = (directory.to_str().expect("a plain name"), join.join(","));
    let start = ["start", "--data-dir", directory, "--listen", address, "--join", &join];
    Process::spawn(ESKER, &[&start[..], more].concat())
}

/// The whole log of a node that is ended by SIGTERM.
async fn stopped(node: Process) -> String {
    node.signal("TERM").await;
    let (status, log) = node.ended().await;
    assert!(status.success(), "{log}");
    log
}

#[tokio::test(flavor = "multi_thread")]
async fn a_first_start_names_its_settings_warns_of_nothing_and_says_why_it_stops() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let join = [(); 3].map(|()| free_address());
    let more = ["--set", "block_cache_mib=32MiB", "--labels", "zone=\x1B[2J"];
    let mut nodes: Vec<_> = join.iter().map(|at| node(root.path(), at, &join, &more)).collect();
    for node in &mut nodes {
        node.line_after("ready: ").await;
    }
    let log = stopped(nodes.remove(0)).await;
    let (directory, mut tail) = (format!("data_dir={}", root.path().display()), log.as_str());
    for part in [
        esker::VERSION,
        &directory,
        &format!("listen={}", join[0]),
        r"labels=zone=\x1B[2J",
        "block-cache-mib=32 ",
        ": ready address=",
        "stopping: received SIGTERM",
        ": stopped",
    ] {
        tail = tail.split_once(part).unwrap_or_else(|| panic!("no `{part}` in its place: {log}")).1;
    }
    let start = log.split(": ready address=").next().expect("it is there");
    assert!(start.lines().all(|line| line.contains(" INFO ")), "{log}");
    for internal in ["\x1B", "92233720368547758", "Some(", "Id(", " { "] {
        assert!(!log.contains(internal), "`{internal}` in {log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_line_of_a_json_log_is_json() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let join = [free_address()];
    let start = || node(root.path(), &join[0], &join, &["--log-format", "json"]);
    let lines = |log: &str| -> Vec<Value> {
        log.lines().map(|line| serde_json::from_str(line).expect(line)).collect()
    };
    let mut first = start();
    first.line_after("ready: ").await;
    let (status, refused) = start().ended().await;
    assert_eq!(status.code(), Some(1), "{refused}");
    assert_eq!(lines(&refused).last().expect("a line")["level"], "ERROR");
    let log = lines(&stopped(first).await);
    let ready = log.iter().find(|line| line["message"] == "ready").expect("it is logged");
    assert!(ready["address"] == join[0] && ready["store"].is_u64(), "{ready}");
    assert!(ready["timestamp"].is_string() && ready["level"] == "INFO", "{ready}");
}

#[tokio::test]
async fn an_unknown_level_is_reported() {
    // The node ends at its configuration, after the log has begun.
    let start = ["playground", "--port", "0", "--config", "no such file"];
    let errors = run_with(&start, &[("ESKER_LOG", "loud")]).await.errors;
    assert!(errors.contains("WARN") && errors.contains("`loud` is not a level"), "{errors}");
}
