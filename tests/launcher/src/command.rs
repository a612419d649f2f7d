//! Commands that run to their end, and the environment that every child starts with.

use std::ffi::OsStr;
use std::path::Path;
use std::process::{ExitStatus, Stdio};

use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::time::timeout;

use crate::MAX_WAIT;

/// A child with piped output, which the caller's own client settings do not reach.
pub(crate) fn command(program: impl AsRef<OsStr>, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    for variable in ["ESKER_PLACEMENT", "ESKER_CERTS_DIR", "ESKER_USER"] {
        command.env_remove(variable);
    }
    command.kill_on_drop(true);
    command
}

/// The result of a command.
#[derive(Debug)]
pub struct Finished {
    pub status: ExitStatus,
    pub output: String,
    pub errors: String,
}

/// Runs a program to its end, with these additional environment variables.
pub async fn run_binary(binary: &Path, arguments: &[&str], variables: &[(&str, &str)]) -> Finished {
    let mut child = command(binary, arguments)
        // Tests check the final error message, which log lines would surround.
        .env("ESKER_LOG", "off")
        .envs(variables.iter().copied())
        .spawn()
        .expect("the program that was built for this test starts");
    let (mut output, mut errors) = (String::new(), String::new());
    let mut stdout = child.stdout.take().expect("it is piped");
    let mut stderr = child.stderr.take().expect("it is piped");
    let finished = async {
        let (output, errors, status) = tokio::join!(
            stdout.read_to_string(&mut output),
            stderr.read_to_string(&mut errors),
            child.wait()
        );
        output.expect("the output is text");
        errors.expect("the errors are text");
        status.expect("it is our child")
    };
    let status = timeout(MAX_WAIT, finished)
        .await
        .unwrap_or_else(|_| panic!("`esker {}` did not end", arguments.join(" ")));
    Finished { status, output, errors }
}
