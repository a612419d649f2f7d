//! The command line as people use it: flags in any place, values from files and pipes, amounts with
//! units, and labels with spaces.

use std::process::{Output, Stdio};

use esker::{Cluster, ClusterOptions};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::common::eventually;
use crate::common::process::{ESKER, MAX_WAIT, run};

struct Shell(Cluster);

impl Shell {
    async fn start() -> Self {
        Shell(Cluster::start(ClusterOptions::default()).await.expect("the cluster starts"))
    }

    /// Runs a command, with the cluster's URL before it as an alias would put it.
    async fn pipe(&self, words: &[&str], input: &[u8]) -> Output {
        let mut command = Command::new(ESKER);
        command.args(["--placement", &format!("http://{}/", self.0.placement_address())]);
        command.args(words).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn().expect("it starts");
        // A command that does not read its input may have ended.
        let _ = child.stdin.take().expect("it is piped").write_all(input).await;
        let ended = tokio::time::timeout(MAX_WAIT, child.wait_with_output()).await;
        ended.expect("it ends").expect("it is our child")
    }

    async fn run(&self, line: &str) -> Output {
        self.pipe(&line.split(' ').collect::<Vec<_>>(), b"").await
    }

    async fn text(&self, line: &str) -> String {
        let ended = self.run(line).await;
        assert!(ended.status.success(), "{line}: {ended:?}");
        String::from_utf8(ended.stdout).expect("text")
    }

    async fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.text(&format!("--json {line}")).await).expect(line)
    }

    async fn keys(&self, line: &str) -> Vec<Value> {
        let pairs = self.json(line).await;
        pairs.as_array().expect("a list").iter().map(|pair| pair["key"].clone()).collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bytes_go_in_and_come_back_untouched() {
    let shell = Shell::start().await;
    let bytes: Vec<u8> = (0..=255).chain(*b"\r\n").collect();
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&file, &bytes).expect("it is written");
    for kind in ["kv", "txn"] {
        assert!(shell.pipe(&[kind, "put", kind, "--file", "-"], &bytes).await.status.success());
        assert_eq!(shell.run(&format!("{kind} get {kind} --raw")).await.stdout, bytes);
        shell.text(&format!(r"{kind} put {kind} --raw a\\b\q")).await;
        assert_eq!(shell.text(&format!("{kind} get {kind} --raw")).await, r"a\\b\q");
        shell.text(&format!("{kind} put {kind} --file {}", file.path().display())).await;
        assert_eq!(shell.run(&format!("{kind} get {kind} --raw")).await.stdout, bytes);
    }
    // Without the new flags, an argument means what it meant.
    shell.text(r"kv put k a\\b").await;
    assert_eq!(shell.text("kv get k --raw").await, r"a\b");
    assert_eq!(shell.run(r"kv put k a\q").await.status.code(), Some(2));
    let dash = shell.pipe(&["kv", "put", "k", "-"], b"piped").await;
    assert!(String::from_utf8_lossy(&dash.stderr).contains("--file -"), "{dash:?}");
    assert_eq!(shell.text("kv get k").await, "-\n");
    shell.0.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ranges_swaps_and_reads_in_the_past() {
    let shell = Shell::start().await;
    for key in ["a", "b/1", "b/2", "b/3", "b0"] {
        shell.text(&format!("kv put {key} v")).await;
    }
    assert_eq!(shell.keys("kv scan --prefix b/").await, ["b/1", "b/2", "b/3"]);
    let first = shell.run("kv scan --prefix b/ --reverse --limit 2").await;
    assert!(String::from_utf8_lossy(&first.stderr).contains("--to 'b/2'"), "{first:?}");
    assert_eq!(shell.keys("kv scan --prefix b/ --reverse --to b/3").await, ["b/2", "b/1"]);
    for unbounded in ["kv delete-range", "kv delete-range --prefix=", "kv delete-range --from b"] {
        assert_eq!(shell.run(unbounded).await.status.code(), Some(2), "{unbounded}");
    }
    assert_eq!(shell.run("kv delete-range --to z --from --json").await.status.code(), Some(2));
    shell.text("kv delete-range --prefix b/").await;
    assert_eq!(shell.keys("kv scan").await, ["a", "b0"]);

    shell.text("kv put a v --ttl 1.5h").await;
    let left = shell.json("kv ttl a").await["ttl_s"].as_u64().expect("seconds");
    assert!((5_300..=5_400).contains(&left), "{left}");
    assert_eq!(shell.text("kv ttl b0").await, "never\n");

    shell.text("kv cas owner alice --absent --ttl 1.5h").await;
    assert_eq!(shell.run("kv cas owner bob --absent").await.status.code(), Some(6));
    assert_eq!(shell.run("kv cas owner bob --expect carol").await.status.code(), Some(6));
    let left = shell.json("kv ttl owner").await["ttl_s"].as_u64().expect("seconds");
    assert!((5_300..=5_400).contains(&left), "{left}");
    let swapped = shell.json("kv cas owner bob --expect alice").await;
    assert_eq!(swapped, json!({ "swapped": true, "previous": "alice" }));
    assert_eq!(shell.text("kv ttl owner").await, "never\n");

    let commit = shell.json("txn put t/1 v").await;
    assert_eq!(commit["commit_ts_text"], commit["commit_ts"].to_string());
    shell.text("txn put t/2 v").await;
    assert_eq!(shell.keys("txn scan --prefix t/ --reverse --follower").await, ["t/2", "t/1"]);
    assert_eq!(shell.run("txn get t/1 --at -5m").await.status.code(), Some(3));
    eventually("the value is a second old", MAX_WAIT, async || {
        let read = shell.run("txn get t/1 --at -1s --stale").await;
        if read.stdout == b"v\n" { Ok(()) } else { Err(format!("{read:?}")) }
    })
    .await;

    let regions = shell.json("region list").await.as_array().expect("a list").len();
    let scattered = shell.json("region scatter --all").await;
    assert_eq!((&scattered["regions"], &scattered["failed"]), (&json!(regions), &json!(0)));
    shell.0.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn labels_and_amounts_are_read_as_meant_and_stay_text() {
    let shell = Shell::start().await;
    let store = shell.0.nodes()[0].store_id().expect("it has a store").to_string();
    let labels = ["store", "label", &store, "Zone = a, rack=\x1B[2J"];
    assert!(shell.pipe(&labels, b"").await.status.success());
    assert!(shell.text("store list").await.contains(r"zone=a,rack=\x1B[2J"));
    // Only two stores are outside the zone.
    let rule = ["rule", "set", "r", "--from", "a", "--to", "b", "--voters", "3: ZONE != A"];
    let refused = shell.pipe(&rule, b"").await;
    assert!(String::from_utf8_lossy(&refused.stderr).contains("zone!=A"), "{refused:?}");
    assert_eq!(refused.status.code(), Some(1));
    let location = ["rule", "set", "default", "--voters", "3", "--location", "Zone, rack"];
    assert!(shell.pipe(&location, b"").await.status.success());
    assert_eq!(shell.json("rule list").await["location"], json!(["zone", "rack"]));

    assert_eq!(shell.json("config set store_incoming_mib 1.5GiB/s").await[0]["value"], 1_536);
    let limited = shell.text(&format!("store limit {store} --incoming-mib 1GiB")).await;
    assert!(limited.contains("1024 MiB/s"), "{limited}");
    assert_eq!(shell.json(&format!("store weigh {store} --data 50%")).await["data_weight"], 50);

    for (line, status) in [("--json kv get missing", 3), ("kv get --json", 2)] {
        let failed = shell.run(line).await;
        let error: Value = serde_json::from_slice(&failed.stderr).expect(line);
        assert!(error["error"].is_string() && error["exit_status"] == status, "{error}");
        assert_eq!(failed.status.code(), Some(status));
    }
    shell.0.stop().await;
}

#[tokio::test]
async fn help_version_and_config_check_need_no_cluster() {
    assert!(run(&["help", "kv", "scan"]).await.output.contains("--prefix"));
    assert_eq!(run(&["version"]).await.output, run(&["--version"]).await.output);
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let path = file.path().to_str().expect("a plain name");
    let text = "\u{FEFF}block-cache-mib = '64MiB'\r\nworkers = 64\r\nlog-gc-max-lag = 1";
    std::fs::write(path, text).expect("written");
    let checked = run(&["config", "check", path, "--json"]).await;
    let checked: Value = serde_json::from_str(&checked.output).expect("JSON");
    assert_eq!(
        [&checked["settings"]["block-cache-mib"], &checked["settings"]["workers"]],
        [64, 64]
    );
    assert!(checked["warnings"][0].is_string(), "{checked}");
    std::fs::write(path, "\nworkers = many").expect("written");
    for command in [&["config", "check", path][..], &["playground", "--port=0", "--config", path]] {
        let refused = run(command).await;
        assert!(
            refused.status.code() == Some(1) && refused.errors.contains("line 2"),
            "{refused:?}"
        );
    }
}
