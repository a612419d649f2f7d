//! A saved directory of a release, and what it holds.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use esker_client::TxnClient;
use esker_client::kv::KeyTtl;
use esker_engine::{Cf, EngineOptions, KvEngine};
use esker_model::limits::KEYS_TOP;
use serde::Deserialize;
use tikv_client::{ColumnFamily, RawClient};

use crate::common::cluster::{Nodes, REPLICAS};
use crate::common::eventually;
use crate::common::operator::Operator;
use crate::common::process::MAX_WAIT;

/// The release that wrote format 1.
pub const FORMAT_1: &str = "1db0ae6";
/// More pairs than a fixture has.
const SCAN_LIMIT: u32 = 10_000;
/// The stored expiry and the recorded one come from different readings of the clock.
const EXPIRY_TOLERANCE_S: u64 = 5;

type Pairs = BTreeMap<String, String>;

/// The JSON beside an archive. A character of a key or value stands for one byte.
#[derive(Deserialize)]
pub struct Contents {
    /// Of the nodes of a cluster, in ascending order.
    #[serde(default)]
    addresses: Vec<String>,
    /// The result of all acknowledged raw writes, by column family.
    raw: BTreeMap<String, Pairs>,
    /// Writes without a response, each of which may have taken effect. `None` is a deletion.
    in_flight: BTreeMap<String, BTreeMap<String, Option<String>>>,
    expires_at_s: BTreeMap<String, u64>,
    pub transactions: Pairs,
}

pub struct Fixture {
    archive: PathBuf,
    pub contents: Contents,
}

fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures")
}

/// Every release that has fixtures.
pub fn releases() -> Vec<String> {
    let entries = fs::read_dir(fixtures()).unwrap().map(Result::unwrap);
    let folders = entries.filter(|entry| entry.path().join("playground.json").exists());
    let releases: Vec<_> = folders.map(|it| it.file_name().into_string().unwrap()).collect();
    assert!(releases.len() >= 2, "{releases:?}");
    releases
}

/// Every file below a folder with its content, and every folder with none.
pub fn files(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(files(&path));
            found.insert(path, Vec::new());
        } else {
            let content = fs::read(&path).unwrap();
            found.insert(path, content);
        }
    }
    found
}

fn bytes(text: &str) -> Vec<u8> {
    text.chars().map(|character| u8::try_from(character).unwrap()).collect()
}

fn text(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

/// The number by which a placement member of format 1 knows its `--join`: FNV-1a.
fn hash_of_join(addresses: &[String]) -> String {
    let step = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    addresses.join(",").bytes().fold(0xcbf2_9ce4_8422_2325, step).to_string()
}

impl Fixture {
    pub fn new(release: &str, name: &str) -> Fixture {
        let stem = fixtures().join(release).join(name);
        let json = fs::read(stem.with_extension("json")).unwrap();
        let contents = serde_json::from_slice(&json).unwrap();
        Fixture { archive: stem.with_extension("tar.gz"), contents }
    }

    pub fn unpack(&self, folder: &Path) {
        fs::create_dir_all(folder).unwrap();
        let mut tar = Command::new("tar");
        tar.args(["--no-same-owner", "-xzf"]).arg(&self.archive).arg("-C").arg(folder);
        assert!(tar.status().expect("`tar` is installed").success());
    }

    /// The stopped nodes of a saved cluster, at free addresses.
    pub fn nodes(&self) -> Nodes {
        let mut nodes = Nodes::new(3, 3);
        let mut addresses = nodes.addresses();
        addresses.sort();
        let root = nodes.root().join("saved");
        for (number, node) in nodes.iter_mut().enumerate() {
            node.data_dir = root.join(format!("node-{}", number + 1));
            node.address.clone_from(&addresses[number]);
            node.join.clone_from(&addresses);
        }
        self.unpack_at(&root, &addresses);
        nodes
    }

    /// Unpacks a cluster as if it had run at other addresses, which only two text files record.
    pub fn unpack_at(&self, folder: &Path, addresses: &[String]) {
        self.unpack(folder);
        let saved = &self.contents.addresses;
        for number in 1..=saved.len() {
            for name in ["IDENT", "MEMBERS"] {
                let path = folder.join(format!("node-{number}/placement/{name}"));
                let Ok(text) = fs::read_to_string(&path) else { continue };
                let text = text.replace(&hash_of_join(saved), &hash_of_join(addresses));
                let moves = saved.iter().zip(addresses);
                fs::write(path, moves.fold(text, |text, (old, new)| text.replace(old, new)))
                    .unwrap();
            }
        }
    }

    /// Counts the acknowledged keys that no store has applied durably, so that only logs have them.
    pub fn writes_only_in_logs(&self) -> usize {
        let root = tempfile::tempdir().unwrap();
        self.unpack(root.path());
        let open = |number| {
            let folder = root.path().join(format!("node-{number}/store/kv"));
            KvEngine::open(&folder, &EngineOptions::default()).unwrap()
        };
        let engines = [1, 2, 3].map(open);
        let is_applied = |key: &str| {
            engines.iter().any(|kv| kv.get(Cf::Default, &bytes(key)).unwrap().is_some())
        };
        assert!(is_applied("first/1"), "the engines have the writes of the first run");
        self.contents.raw["default"].keys().filter(|key| !is_applied(key)).count()
    }

    /// Asserts that the cluster holds exactly what the fixture does, on every replica.
    pub async fn assert_served_by(&self, placement: &str) {
        let Contents { raw, in_flight, expires_at_s, transactions, .. } = &self.contents;
        let operator = Operator::connect(&[placement.to_owned()]).await;
        eventually("the last region is the top one", MAX_WAIT, async || {
            let last = operator.whole(REPLICAS, MAX_WAIT).await.pop().unwrap().region;
            if **last.range.start() == KEYS_TOP[..] { Ok(()) } else { Err(format!("{last:?}")) }
        })
        .await;
        operator.replicas_are_equal(REPLICAS, MAX_WAIT).await;

        let client = RawClient::new(vec![placement]).await.unwrap();
        for (family, acknowledged) in raw {
            let client = client.with_cf(ColumnFamily::try_from(family.as_str()).unwrap());
            let pairs = client.scan(vec![0_u8]..vec![0xff], SCAN_LIMIT).await.unwrap().into_iter();
            let found: Pairs = pairs.map(|it| (text(&Vec::from(it.0)), text(&it.1))).collect();
            let mut expected = acknowledged.clone();
            for (key, value) in &in_flight[family] {
                match value {
                    _ if found.get(key) != value.as_ref() => {}
                    Some(value) => _ = expected.insert(key.clone(), value.clone()),
                    None => _ = expected.remove(key),
                }
            }
            assert_eq!(found, expected, "{family} of {}", self.archive.display());
        }

        for (key, recorded) in expires_at_s {
            let ttl = operator.kv().get_ttl(bytes(key)).await.unwrap();
            let KeyTtl::Left(left) = ttl else { panic!("{key}: {ttl:?}") };
            let expiry = (SystemTime::now() + left).duration_since(UNIX_EPOCH).unwrap();
            assert!(expiry.as_secs().abs_diff(*recorded) <= EXPIRY_TOLERANCE_S, "{key}: {left:?}");
        }

        // A raw key that was taken for a lock or a version would fail this scan, or show in it.
        let txn = TxnClient::new(operator.kv().clone());
        let pairs = txn.snapshot(txn.timestamp().await.unwrap()).scan("", "", SCAN_LIMIT).await;
        let pairs = pairs.unwrap().into_iter();
        let found: Pairs = pairs.map(|(key, value)| (text(&key), text(&value))).collect();
        assert_eq!(&found, transactions);
    }
}
