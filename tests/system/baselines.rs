//! Compatibility tests of the released interface: commands, flags, exit codes, JSON fields,
//! settings, HTTP routes, gRPC methods and metrics.
//!
//! The files in `tests/baselines` list facts about them, one to a line. The tests collect the same facts
//! from a binary and its sources. A listed fact that is no longer true is a break. A new fact is none, and
//! is added to the files by
//!
//! ```text
//! UPDATE_GOLDENFILES=1 cargo test --test system baselines::
//! ```
//!
//! That command never removes a line.

mod facts;
mod help;
mod probes;
mod settings;
mod sources;

use std::path::Path;

use tokio::process::Command;

use self::facts::Facts;
use crate::common::process::ESKER;

/// Relative to the package, where tests run.
const DIRECTORY: &str = "tests/baselines";
const RECORD_VARIABLE: &str = "UPDATE_GOLDENFILES";
const RELEASES: [&str; 2] = ["1db0ae6", "256785e"];

/// A binary with the sources that it was built from.
struct Build<'a> {
    binary: &'a Path,
    sources: &'a Path,
    /// A release lacks later commands and routes, so a probe that fails on it is skipped.
    is_release: bool,
}

impl Build<'_> {
    /// `baseline` tells which values to try, and which facts to wait for.
    async fn collect(&self, baseline: &Facts) -> Facts {
        let mut facts = Facts::default();
        sources::collect(self.sources, &mut facts);
        if !self.is_release {
            sources::catalog(&mut facts);
        }
        help::collect(self.binary, &mut facts).await;
        settings::collect_node(self, baseline, &mut facts).await;
        probes::collect(self, baseline, &mut facts).await;
        facts.remove_listed(&read("unstable.txt"));
        facts
    }
}

fn read(name: &str) -> String {
    let path = Path::new(DIRECTORY).join(name);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Adds facts to the files if the caller of the test asked for that. Returns whether it did.
fn record(facts: &Facts) -> bool {
    let is_asked = std::env::var_os(RECORD_VARIABLE).is_some();
    if is_asked {
        let mut all = Facts::read(Path::new(DIRECTORY));
        all.extend(facts);
        all.write(Path::new(DIRECTORY));
    }
    is_asked
}

#[tokio::test(flavor = "multi_thread")]
async fn this_build_offers_everything_in_the_baselines() {
    let baseline = Facts::read(Path::new(DIRECTORY));
    let build = Build { binary: Path::new(ESKER), sources: Path::new("."), is_release: false };
    let found = build.collect(&baseline).await;
    let added = found.missing_from(&baseline);
    if !record(&added) && !added.is_empty() {
        println!("new, and recorded by a run with {RECORD_VARIABLE}=1:\n{added}");
    }
    let broken = baseline.missing_from(&found);
    assert!(broken.is_empty(), "removed or changed, which breaks programs:\n{broken}");
    let unprobed = probes::uncovered(&found);
    assert!(unprobed.is_empty(), "add a line to {DIRECTORY}/probes.txt for each of {unprobed:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn the_baselines_hold_everything_that_the_releases_offered() {
    for release in RELEASES {
        let built = Command::new("scripts/build-release.sh").arg(release).output().await;
        let built = built.expect("the script starts");
        assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
        let binary = String::from_utf8(built.stdout).expect("a path");
        let sources = tempfile::tempdir().expect("a temporary directory");
        let mut extract = Command::new("sh");
        extract.args(["-c", "git archive \"$0\" | tar -xC \"$1\"", release]).arg(sources.path());
        assert!(extract.status().await.expect("there is a shell").success(), "{release}");

        let build =
            Build { binary: Path::new(binary.trim()), sources: sources.path(), is_release: true };
        let mut offered = build.collect(&Facts::default()).await;
        offered.remove_listed(&read("superseded.txt"));
        let missing = offered.missing_from(&Facts::read(Path::new(DIRECTORY)));
        assert!(record(&missing) || missing.is_empty(), "{release} also offered:\n{missing}");
    }
}
