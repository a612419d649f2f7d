//! Runs the `esker` binary of this build, through [`esker_launcher`].

use std::path::{Path, PathBuf};

use esker_launcher::Node;
pub use esker_launcher::{Finished, MAX_WAIT, Process, free_address, run_binary};
use tokio::process::Command;

/// The binary of this build.
pub const ESKER: &str = env!("CARGO_BIN_EXE_esker");

/// Starts `esker start`, as one of the members in `join` or as another node.
pub fn spawn_node(data_dir: &Path, listen: &str, join: &[String]) -> Process {
    Node::new(ESKER, data_dir.to_owned(), listen.to_owned(), join.to_vec()).spawn(&[])
}

/// Runs a command to its end.
pub async fn run(arguments: &[&str]) -> Finished {
    run_with(arguments, &[]).await
}

/// Like `run`, with environment variables.
pub async fn run_with(arguments: &[&str], variables: &[(&str, &str)]) -> Finished {
    run_binary(Path::new(ESKER), arguments, variables).await
}

/// Compiles a C file of `tests/system` into a shared library in `directory`, for a node's
/// `LD_PRELOAD`. The build needs a C compiler too, so one is present.
pub async fn library(source: &str, directory: &Path) -> PathBuf {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/system").join(source);
    let library = directory.join(source.file_name().expect("a file")).with_extension("so");
    let mut compiler = Command::new("sh");
    // `CC` may hold options, too.
    compiler.args(["-c", "${CC:-cc} -O1 -shared -fPIC -o \"$0\" \"$1\" -ldl"]);
    let compiled = compiler.arg(&library).arg(source).output().await.expect("there is a shell");
    assert!(compiled.status.success(), "{}", String::from_utf8_lossy(&compiled.stderr));
    library
}
