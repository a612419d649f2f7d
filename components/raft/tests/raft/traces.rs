//! Golden traces of whole clusters.
//!
//! Each file in `tests/traces` is a script of commands and, below `---`, their effects.
//! `UPDATE_GOLDENFILES=1 cargo test -p esker-raft traces` records them anew; read the difference
//! before you accept it. `Trace::command` in `tests/sim/raft/src/trace.rs` documents the
//! commands.

use esker_raft_simulator::Trace;

#[test]
fn every_trace_matches_its_recording() {
    // Relative to the package, because clones that share a build cache share this binary.
    let folder = "tests/traces";
    let files = std::fs::read_dir(folder).expect("the traces are there");
    let mut paths: Vec<_> = files.map(|file| file.expect("a readable folder").path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "txt"));
    paths.sort();
    assert!(paths.len() >= 20, "only {} traces were found", paths.len());
    for path in paths {
        println!("{}", path.display());
        goldenscript::run(&mut Trace::default(), &path).expect("a trace that can be run");
    }
}
