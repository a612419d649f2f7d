//! `esker import` and `esker export` against clusters. The forms of files are tested in the crate
//! `esker-backup`.

use std::io::Cursor;
use std::path::Path;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use esker::backup::text::{self, ExportOptions, ImportOptions, Input, TikvOptions};
use esker::{Cluster, ClusterOptions, KvClient, TxnClient};
use esker_client::ClientError;
use esker_client::kv::KeyTtl;
use esker_rpc::proto::kvrpcpb::Requester;
use serde_json::{Value, json};
use tikv_client::{Config, RawClient};

use crate::common::certs::{ADMIN, Certs};
use crate::common::http::{create_keyspace, set_keyspace_state};
use crate::common::process::{ESKER, Finished, run, run_binary};

struct Site {
    cluster: Cluster,
    kv: KvClient,
    txn: TxnClient,
    directory: tempfile::TempDir,
}

impl Site {
    async fn start() -> Self {
        let options = ClusterOptions { stores: 1, ..ClusterOptions::default() };
        let cluster = Cluster::start(options).await.expect("the cluster starts");
        let kv = cluster.client().await.expect("a client");
        let directory = tempfile::tempdir().expect("a directory");
        Site { cluster, txn: TxnClient::new(kv.clone()), kv, directory }
    }

    fn address(&self) -> &str {
        self.cluster.placement_address()
    }

    fn path(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }

    fn file(&self, name: &str, text: &str) -> String {
        std::fs::write(self.path(name), text).expect("the file is written");
        self.path(name)
    }

    async fn run(&self, command: &[&str]) -> Finished {
        run(&[command, &["--placement", self.address()]].concat()).await
    }

    async fn json(&self, command: &[&str]) -> Value {
        let finished = self.run(&[command, &["--json"]].concat()).await;
        assert!(finished.status.success(), "{command:?}: {finished:?}");
        serde_json::from_str(&finished.output).expect("it is JSON")
    }

    async fn error(&self, command: &[&str]) -> String {
        let finished = self.run(command).await;
        assert_eq!(finished.status.code(), Some(1), "{command:?}: {finished:?}");
        finished.errors
    }

    async fn raw_pairs(&self) -> Vec<(Bytes, Bytes)> {
        self.kv.scan("", "", u32::MAX).await.expect("a scan")
    }

    async fn txn_pairs(&self) -> Vec<(Bytes, Bytes)> {
        let now = self.txn.timestamp().await.expect("a timestamp");
        self.txn.snapshot(now).scan("", "", u32::MAX).await.expect("a scan")
    }

    async fn assert_expires_in_an_hour(&self, key: &'static str) {
        let ttl = self.kv.get_ttl(key).await.expect("a time to live");
        let hour = Duration::from_secs(3_480)..=Duration::from_secs(3_602);
        assert!(matches!(ttl, KeyTtl::Left(left) if hour.contains(&left)), "{ttl:?}");
    }

    /// TiKV's own client, in the default keyspace.
    async fn keyspace_client(&self) -> RawClient {
        let config = Config::default().with_default_keyspace();
        RawClient::new_with_config(vec![self.address()], config).await.expect("a client")
    }
}

fn pairs(pairs: &[(&'static str, &'static str)]) -> Vec<(Bytes, Bytes)> {
    pairs.iter().map(|(key, value)| (Bytes::from(*key), Bytes::from(*value))).collect()
}

/// Every byte as a key and in a value, and text that spreadsheets act on.
fn awkward_pairs() -> Vec<(Bytes, Bytes)> {
    let bytes = (0..=u8::MAX).map(|byte| (vec![byte, 0].into(), vec![byte, b',', byte].into()));
    let text = pairs(&[("=1+1", "@SUM(A1)"), ("key", "value"), ("lines", "a\r\nb"), ("none", "")]);
    bytes.chain(text).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_row_of_a_key_wins_and_a_malformed_row_writes_nothing() {
    let site = Site::start().await;
    site.kv.put("b", "old").await.expect("a put");
    let csv =
        site.file("1.csv", "\u{FEFF}Value;Key;TTL\r\n1;c;\r\n;;\r\n2;b;1h\r\n3;a;\r\n4;c;\r\n");
    let broken = site.file("broken.csv", "key,value\nx,1\ny\n");
    let error = site.error(&["import", &csv, &broken]).await;
    assert!(
        error.contains("broken.csv, line 3") && error.contains("nothing was written"),
        "{error}"
    );
    assert_eq!(site.raw_pairs().await, pairs(&[("b", "old")]));

    let lines = "{\"key\":\"a\",\"value\":{\"n\":5}}\n\
                 {\"key\":\"d\",\"value\":\"6\",\"expires_at\":\"2001-01-01T00:00:00Z\"}\n";
    let lines = site.file("2.jsonl", lines);
    for dry_run in [&["--dry-run"][..], &[]] {
        assert_eq!(site.raw_pairs().await.len(), 1);
        let counts = site.json(&[&["import", &csv, &lines], dry_run].concat()).await;
        let counts = json!([counts["pairs"], counts["duplicates"], counts["expired"]]);
        assert_eq!(counts, json!([3, 2, 1]));
    }
    assert_eq!(site.raw_pairs().await, pairs(&[("a", "{\"n\":5}"), ("b", "2"), ("c", "4")]));
    site.assert_expires_in_an_hour("b").await;

    let error = site.error(&["import", "--txn", &csv]).await;
    assert!(error.contains("key a is a raw key"), "{error}");
    // A range is for another cluster, and must not be ignored.
    assert_eq!(site.run(&["import", "--prefix", "a", &csv]).await.status.code(), Some(2));
    let error = site.error(&["import", "--keyspace", "none", &csv]).await;
    assert!(error.contains("no keyspace `none`"), "{error}");
    site.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transactional_rows_keep_their_expiry_through_an_import_and_an_export() {
    let site = Site::start().await;
    let rows = "key,value,expires_at\na,1,2999-01-01T00:00:00Z\nb,2,2001-01-01T00:00:00Z\nc,3,\n";
    site.json(&["import", "--txn", &site.file("rows.csv", rows)]).await;
    let exported = site.run(&["export", "--txn"]).await.output;
    let row = |line| serde_json::from_str::<Value>(line).expect("JSON")["expires_at"].take();
    let expiries: Vec<Value> = exported.lines().map(row).collect();
    assert_eq!(expiries, [json!("2999-01-01T00:00:00Z"), Value::Null], "{exported}");
    site.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exported_raw_keys_are_imported_exactly_from_files_and_pipes() {
    let (source, target) = tokio::join!(Site::start(), Site::start());
    source.kv.batch_put(awkward_pairs()).await.expect("the pairs are written");
    source.kv.put_with_ttl("session", "ann", 3_600).await.expect("a put");
    source.kv.split_region(["A", "m"]).await.expect("a split");
    let expected = source.raw_pairs().await;
    for (name, encoding) in [("a.csv", "text"), ("b.tsv", "base64"), ("c.jsonl", "hex")] {
        let file = source.path(name);
        let exported = source.json(&["export", &file, "--encoding", encoding]).await;
        assert_eq!(exported["pairs"], expected.len());
        target.json(&["import", &file]).await;
        assert_eq!(target.raw_pairs().await, expected, "{name}");
        target.assert_expires_in_an_hour("session").await;
        target.kv.delete_range(..).await.expect("the keys are deleted");
    }
    let (from, to) = (source.address(), target.address());
    let pipe = format!("'{ESKER}' export --placement {from} | '{ESKER}' import --placement {to}");
    let finished = run_binary(Path::new("sh"), &["-c", &pipe], &[]).await;
    assert!(finished.status.success(), "{finished:?}");
    assert_eq!(target.raw_pairs().await, expected);

    let finished = source.run(&["export", "--format", "csv", "--prefix", "=1"]).await;
    assert_eq!(finished.output, "key_escaped,value_escaped,expires_at\n\\x3D1+1,\\x40SUM(A1),\n");
    let finished = source.run(&["export", &source.path("pairs.csv.gz")]).await;
    assert!(finished.errors.contains("the file is uncompressed JSON Lines"), "{finished:?}");
    tokio::join!(source.cluster.stop(), target.cluster.stop());
}

#[tokio::test(flavor = "multi_thread")]
async fn transactional_keys_are_exported_at_a_timestamp_and_a_failure_keeps_the_old_file() {
    let site = Site::start().await;
    let mut options = ImportOptions::default();
    options.txn = true;
    let input = Input::reader("memory", Cursor::new("b,2\na,1\n"));
    let imported = text::import(&site.kv, vec![input], &options).await.expect("an import");
    assert_eq!(imported.pairs, 2);
    let reserved = Input::reader("memory", Cursor::new("key_hex,value\n78fffffd7a,1\n"));
    let error = text::import(&site.kv, vec![reserved], &options).await.expect_err("it is etcd's");
    assert!(error.to_string().contains("line 2: the key lies in the range"), "{error}");
    let reserved = Bytes::from_static(b"x\xFF\xFF\xFDz");
    let sequencer = site.txn.clone().on_behalf_of(Requester::Etcd);
    sequencer.put(reserved.clone(), "").await.expect("a commit");
    let before = site.txn.timestamp().await.expect("a timestamp");
    sequencer.delete(reserved).await.expect("a commit");
    site.txn.delete("a").await.expect("a commit");
    assert_eq!(site.txn_pairs().await, pairs(&[("b", "2")]));

    let mut options = ExportOptions::default();
    (options.txn, options.at) = (true, Some(before));
    let path = site.path("old.jsonl");
    let file = std::fs::File::create(&path).expect("a file");
    assert_eq!(text::export(&site.kv, file, &options).await.expect("an export").etcd_records, 1);
    let future = (before.0 * 2).to_string();
    let error = site.error(&["export", &path, "--txn", "--at", &future]).await;
    assert!(error.contains("in the future") && error.contains("was not written"), "{error}");
    let expected = "{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\",\"value\":\"2\"}\n";
    assert_eq!(std::fs::read_to_string(&path).expect("the file"), expected);
    assert_eq!(site.directory.path().read_dir().expect("the directory").count(), 1);
    site.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_copied_by_tikvs_protocol_with_its_expiry_or_at_one_timestamp() {
    let (source, target) = tokio::join!(Site::start(), Site::start());
    let copy = ["import", "--from-tikv", source.address()];
    source.kv.batch_put(awkward_pairs()).await.expect("the pairs are written");
    source.kv.put_with_ttl("session", "ann", 3_600).await.expect("a put");
    source.kv.split_region(["m", "t/2"]).await.expect("a split");
    for key in ["t/1", "t/3", "u"] {
        source.txn.put(key, "old").await.expect("a commit");
    }
    let at = source.txn.timestamp().await.expect("a timestamp").0;
    source.txn.put("t/1", "new").await.expect("a commit");

    target.json(&copy).await;
    assert_eq!(target.raw_pairs().await, source.raw_pairs().await);
    target.assert_expires_in_an_hour("session").await;
    let old = ["--txn", "--prefix", "t/", "--at", &at.to_string()];
    assert_eq!(target.json(&[&copy[..], &old].concat()).await["source_ts"], at);
    assert_eq!(target.txn_pairs().await, pairs(&[("t/1", "old"), ("t/3", "old")]));
    target.json(&[&copy[..], &["--txn"]].concat()).await;
    assert_eq!(target.txn_pairs().await, source.txn_pairs().await);
    let state = source.kv.placement().calls().gc_state().await.expect("the state of collection");
    assert_eq!(state.gc_barriers, []);

    let error = source.error(&copy).await;
    assert!(error.contains("the source is the target"), "{error}");
    tokio::join!(source.cluster.stop(), target.cluster.stop());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_to_a_named_pipe_fails_if_its_reader_stops() {
    let site = Site::start().await;
    site.kv.put("large", vec![b'x'; 1 << 20]).await.expect("a put");
    let (pipe, from) = (site.path("pipe"), site.address());
    let script = format!(
        "mkfifo '{pipe}'; head -c1 '{pipe}' & '{ESKER}' export '{pipe}' --placement {from}"
    );
    let finished = run_binary(Path::new("sh"), &["-c", &script], &[]).await;
    assert!(!finished.status.success() && finished.errors.contains(&pipe), "{finished:?}");
    site.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_to_standard_output_by_its_path_appends_where_the_shell_does() {
    let site = Site::start().await;
    site.kv.put("key", "value").await.expect("a put");
    let (file, from) = (site.path("all.jsonl"), site.address());
    let script = format!(
        "echo earlier > '{file}'; '{ESKER}' export /dev/stdout --placement {from} >> '{file}'"
    );
    let finished = run_binary(Path::new("sh"), &["-c", &script], &[]).await;
    let text = std::fs::read_to_string(&file).expect("the file");
    assert!(text.starts_with("earlier\n") && text.contains("value"), "{text}: {finished:?}");
    site.cluster.stop().await;
}

/// On one thread, so that no response arrives within a poll.
#[tokio::test]
async fn a_copy_fails_if_the_source_collects_garbage_past_its_timestamp() {
    let (source, target) = tokio::join!(Site::start(), Site::start());
    source.txn.put("a", "old").await.expect("a commit");
    let mut options = TikvOptions::default();
    options.txn = true;
    let placement = source.kv.placement();
    let mut copy = pin!(text::import_from_tikv(&target.kv, placement.clone(), &options));
    // It is suspended as it begins to copy, for longer than its safe point lasts.
    std::future::poll_fn(|context| {
        assert!(copy.as_mut().poll(context).is_pending());
        if options.progress.status().step == "copying" { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    let barriers = placement.calls().gc_state().await.expect("the state of collection").gc_barriers;
    placement.delete_gc_barrier(&barriers[0].barrier_id).await.expect("it is removed");
    source.txn.gc(source.txn.timestamp().await.expect("a timestamp")).await.expect("collected");
    let error = copy.await.expect_err("it was overtaken").to_string();
    assert!(error.contains("keeps no versions before") && !error.contains("--at"), "{error}");
    tokio::join!(source.cluster.stop(), target.cluster.stop());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_leaves_keyspaces_out_and_an_import_refuses_their_keys() {
    let site = Site::start().await;
    create_keyspace(site.address(), "shop").await;
    let stored = r"r\x00\x00\x01k\x00\x00\x00\xFC";
    for (key, kind) in [(stored, &[][..]), (r"x\x00\x00\x01k", &["--txn"])] {
        let file = site.file("own.csv", "key,value\nk,of the shop\n");
        site.json(&[&["import", &file, "--keyspace", "shop"], kind].concat()).await;
        let exported = site.run(&[&["export"], kind].concat()).await;
        assert!(exported.status.success() && exported.output.is_empty(), "{exported:?}");
        assert!(exported.errors.contains("keyspaces that were left out: 1"), "{exported:?}");
        let file = site.file("old.csv", &format!("key_escaped,value\na,1\n{key},of the bank\n"));
        let error = site.error(&[&["import", &file], kind].concat()).await;
        assert!(error.contains("line 3: the key lies in the range of the keyspace"), "{error}");
        let exported = site.run(&[&["export", "--keyspace", "shop"], kind].concat()).await;
        assert_eq!(exported.output, "{\"key\":\"k\",\"value\":\"of the shop\"}\n");
    }
    set_keyspace_state(site.address(), "shop", "disabled").await;
    let error = site.error(&["export", "--keyspace", "shop"]).await;
    assert!(error.contains("`shop` is not enabled"), "{error}");
    site.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_keys_of_a_keyspace_are_those_that_its_clients_see() {
    let (source, target) = tokio::join!(Site::start(), Site::start());
    let (writer, reader) = tokio::join!(source.keyspace_client(), target.keyspace_client());
    source.kv.put("outside", "0").await.expect("a put");
    writer.put_with_ttl("a".to_owned(), "1", 3_600).await.expect("a put");
    let file = source.file("more.csv", "key,value\na long key,2\n");
    source.json(&["import", "--keyspace", "DEFAULT", &file]).await;

    let copy = ["import", "--keyspace", "DEFAULT", "--from-tikv", source.address()];
    assert_eq!(target.json(&copy).await["pairs"], 2);
    assert_eq!(reader.get("a long key".to_owned()).await.expect("a get"), Some(b"2".to_vec()));
    let ttl = reader.get_key_ttl_secs("a".to_owned()).await.expect("a time to live");
    assert!(ttl.is_some_and(|seconds| seconds > 3_000), "{ttl:?}");
    let finished = target.run(&["export", "--keyspace", "DEFAULT", "--prefix", "a "]).await;
    assert_eq!(finished.output, "{\"key\":\"a long key\",\"value\":\"2\"}\n");
    tokio::join!(source.cluster.stop(), target.cluster.stop());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_gives_no_keyspace_the_pairs_of_another() {
    let (source, target) = tokio::join!(Site::start(), Site::start());
    create_keyspace(source.address(), "shop").await;
    create_keyspace(target.address(), "same-id").await;
    for (key, kind) in [("raw", &[][..]), ("txn", &["--txn"])] {
        let file = source.file("pair.csv", &format!("key_escaped,value\n{key},1\n"));
        source.json(&[&["import", &file], kind].concat()).await;
        source.json(&[&["import", &file, "--keyspace", "shop"], kind].concat()).await;
        let copy =
            target.json(&[&["import", "--from-tikv", source.address()], kind].concat()).await;
        let note = "the source has keyspaces, which were left out; --keyspace copies one";
        assert_eq!(json!([copy["pairs"], copy["notes"]]), json!([1, [note]]));
        let exported = target.run(&[&["export", "--keyspace", "same-id"], kind].concat()).await;
        assert!(exported.status.success() && exported.output.is_empty(), "{exported:?}");
    }
    tokio::join!(source.cluster.stop(), target.cluster.stop());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_largest_value_that_passes_the_check_of_an_import_is_written() {
    let site = Site::start().await;
    for (key, ttl, options) in [
        ("raw", 0, &[][..]),
        ("expiring", 3_600, &[]),
        ("txn", 0, &["--txn"]),
        ("keyspace raw", 0, &["--keyspace", "DEFAULT"]),
        ("keyspace txn", 0, &["--keyspace", "DEFAULT", "--txn"]),
    ] {
        let file = |bytes: usize| {
            let row = format!(r#"{{"key":"{key}","ttl":{ttl},"value":"{}"}}"#, "v".repeat(bytes));
            site.file("large.jsonl", &row)
        };
        let error = site.error(&[&["import", &file(8 << 20)], options].concat()).await;
        assert!(error.contains("line 1: the value has 8388608 bytes"), "{error}");
        let (_, limit) = error.split_once("at most ").expect("it names the limit");
        let digits: String = limit.chars().take_while(char::is_ascii_digit).collect();
        let limit: usize = digits.parse().expect("a number");
        site.json(&[&["import", &file(limit)], options].concat()).await;
        let error = site.error(&[&["import", &file(limit + 1)], options].concat()).await;
        assert!(error.contains("line 1: the value has"), "{error}");
        // Nor could a put have stored it. This client has no keyspaces.
        let larger = vec![b'v'; limit + 1];
        let refusal = match options {
            [] => site.kv.put_with_ttl(key, larger, ttl).await.err(),
            ["--txn"] => site.txn.put(key, larger).await.err(),
            _ => continue,
        };
        assert!(matches!(refusal, Some(ClientError::TooLarge { .. })), "{key}: {refusal:?}");
    }
    site.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_import_says_up_to_which_key_it_has_written() {
    let site = Site::start().await;
    site.kv.put("z", "raw").await.expect("a put");
    // More than one batch lies before the key that is in use as a raw one.
    let value = "v".repeat(1 << 20);
    let file = site.file("large.csv", &format!("z,1\nb,{value}\na,{value}\n"));
    let error = site.error(&["import", "--txn", &file]).await;
    assert!(error.contains("the 2 pairs up to the key `b` were written"), "{error}");
    let keys: Vec<Bytes> = site.txn_pairs().await.into_iter().map(|(key, _)| key).collect();
    assert_eq!(keys, ["a", "b"]);
    site.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secure_cluster_is_filled_by_an_admin_and_copied_with_a_clients_certificate() {
    let certs = Certs::new().await;
    certs.client("app", &["--role", "client"]).await;
    let (source, target) = tokio::join!(certs.embedded(1), Site::start());
    let (address, file) = (source.placement_address(), target.file("pairs.csv", "a,1\n"));
    for command in [&["import", &file][..], &["export"]] {
        let refused = certs.command("app", address, command).await;
        assert!(!refused.status.success() && refused.errors.contains("role"), "{refused:?}");
        let allowed = certs.command(ADMIN, address, command).await;
        assert!(allowed.status.success(), "{allowed:?}");
    }
    // That role is refused the bulk requests, which TiKV does not have.
    let [ca, cert, key] = certs.files("app").map(|path| path.display().to_string());
    let tls = ["--tikv-ca", &ca, "--tikv-cert", &cert, "--tikv-key", &key];
    target.json(&[&["import", "--from-tikv", address][..], &tls].concat()).await;
    assert_eq!(target.raw_pairs().await, pairs(&[("a", "1")]));
    tokio::join!(source.stop(), target.cluster.stop());
}
