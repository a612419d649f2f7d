//! The settings of a node and of placement: their names, their defaults, and values that they accept.

use std::collections::BTreeSet;
use std::net::TcpListener;

use futures_util::future::join_all;
use serde_json::Value;

use super::Build;
use super::facts::{Facts, Kind};
use crate::common::process::run_binary;

/// Tried with every setting of a node, besides the ends of its range.
const SAMPLES: [u64; 4] = [0, 128, 1_000, 1 << 40];

/// The values that the baseline says a setting accepts.
fn recorded(baseline: &Facts, subject: &str) -> BTreeSet<u64> {
    let facts = baseline.about(Kind::Settings, subject);
    facts.filter_map(|fact| fact.text.strip_prefix("accepts ")?.parse().ok()).collect()
}

/// Starts a node with this configuration. Returns the refusal if the configuration is refused.
async fn refusal(build: &Build<'_>, configuration: String) -> Option<String> {
    let root = tempfile::tempdir().expect("a temporary directory");
    let (data, file) = (root.path().join("data"), root.path().join("esker.toml"));
    std::fs::write(&file, configuration).expect("the file is written");
    let [data, file] = [&data, &file].map(|path| path.to_str().expect("the path is UTF-8"));
    // A node that accepts its settings goes on to listen, and ends there.
    let taken = TcpListener::bind("127.0.0.1:0").expect("loopback has a free port");
    let address = taken.local_addr().expect("it is bound").to_string();
    let start = ["start", "--data-dir", data, "--listen", &address, "--join", &address];
    let errors =
        run_binary(build.binary, &[&start[..], &["--config", file]].concat(), &[]).await.errors;
    assert!(errors.contains(file) || errors.contains("cannot listen"), "{errors}");
    errors.contains(file).then_some(errors)
}

pub async fn collect_node(build: &Build<'_>, baseline: &Facts, facts: &mut Facts) {
    let unknown = refusal(build, "nothing = 1".to_owned()).await.expect("no such setting");
    let names = ["; there are ", "expected one of "].iter().find_map(|it| unknown.split_once(it));
    for name in names.expect("the refusal lists the settings").1.split(',') {
        let name = name.trim().trim_matches('`');
        let subject = format!("node {name}");
        facts.add(Kind::Settings, &subject, "exists");
        let mut values = recorded(baseline, &subject);
        values.extend(SAMPLES);
        if let Some(setting) = esker::node::SETTINGS.iter().find(|setting| setting.name == name) {
            values.extend([*setting.range.start(), *setting.range.end()]);
            // A binary does not print the defaults.
            if !build.is_release {
                facts.add(Kind::Settings, &subject, format!("defaults to {}", setting.default));
            }
        }
        let refusals = values.iter().map(|value| refusal(build, format!("{name} = {value}")));
        for (value, refusal) in values.iter().zip(join_all(refusals).await) {
            if refusal.is_none() {
                facts.add(Kind::Settings, &subject, format!("accepts {value}"));
            }
        }
    }
}

/// Reads the JSON of `esker config show`.
pub fn collect_placement(shown: &Value, baseline: &Facts, facts: &mut Facts) {
    for setting in shown.as_array().expect("a list of settings") {
        let subject = format!("placement {}", setting["name"].as_str().expect("a name"));
        let [low, high] = ["low", "high"].map(|end| setting[end].as_u64().expect("a number"));
        facts.add(Kind::Settings, &subject, format!("defaults to {}", setting["default"]));
        for value in recorded(baseline, &subject).into_iter().chain([low, high]) {
            if (low..=high).contains(&value) {
                facts.add(Kind::Settings, &subject, format!("accepts {value}"));
            }
        }
    }
}
