//! Finds the commit that is built: in `ESKER_COMMIT`, in what `git archive` has substituted, or in git.
//!
//! Only this package reads it, and only a move of `HEAD` reruns this script. An edit or `git add` does not.

use std::env;
use std::path::Path;
use std::process::Command;

/// `git archive` puts the commit here: see `.gitattributes`.
const ARCHIVED: &str = "$Format:%H$";
/// The length of the abbreviated commit. It is fixed, because git's own choice differs between
/// clones.
const COMMIT_DIGITS: usize = 7;
/// The longest value of `ESKER_COMMIT`. Placement refuses a store with a very long one.
const MAX_COMMIT_BYTES: usize = 64;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=ESKER_COMMIT");
    let given = env::var("ESKER_COMMIT").ok().filter(|given| !given.is_empty());
    let commit = given.or_else(found_commit).unwrap_or_else(|| "unknown".to_owned());
    if commit.len() > MAX_COMMIT_BYTES || !commit.bytes().all(|byte| byte.is_ascii_graphic()) {
        println!(
            "cargo::error=ESKER_COMMIT must be one ASCII word of at most {MAX_COMMIT_BYTES} bytes"
        );
        return;
    }
    println!("cargo::rustc-env=ESKER_BUILD_COMMIT={commit}");
    let profile = env::var("PROFILE").expect("cargo sets it");
    println!("cargo::rustc-env=ESKER_BUILD_PROFILE={profile}");
}

fn found_commit() -> Option<String> {
    let commit = if ARCHIVED.starts_with('$') { head()? } else { ARCHIVED.to_owned() };
    commit.get(..COMMIT_DIGITS).map(str::to_owned)
}

fn head() -> Option<String> {
    let commit = git(&["rev-parse", "--verify", "HEAD"])?;
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    // Watch only files that exist, because a missing one would rerun every build. A packed branch
    // has no file, but its next commit changes `logs/HEAD`.
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        let path = git(&["rev-parse", "--git-path", name]);
        if let Some(path) = path.filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    Some(commit)
}

/// Runs git on this workspace's own repository, and never on an enclosing one into which a tarball
/// was unpacked.
fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("--git-dir=../../.git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
