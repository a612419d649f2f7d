//! The command line: it turns arguments into a table or JSON, and an exit status. The module is
//! public only for `src/main.rs`, and is not part of the stable interface.
//!
//! [`main`] is the whole `esker` binary. The user's text is validated here and becomes types
//! (addresses, keys, labels), so the layers below do not check it again. Commands that need a
//! cluster find it as any client does, through placement.
//!
//! Guarantees: exit status 0 means done, 1 refused or failed with one line on standard error that
//! gives the reason, 2 wrong usage, 3 no such key. With `--json` that line is JSON.
//! Results and nothing else go to standard output.
//! Progress is drawn on a terminal only; without one, the wait for a drain prints a line every few
//! seconds.

mod backup;
mod cert;
mod cluster;
mod cluster_version;
mod completions;
mod config;
mod console;
mod debug;
mod error;
mod export;
mod gc;
mod import;
mod interrupt;
mod key;
mod kv;
mod log;
mod manpages;
mod number;
mod operator;
mod output;
mod placement;
pub(crate) mod playground;
pub(crate) mod process;
mod progress;
mod region;
mod rule;
mod scheduler;
mod serve;
mod status;
mod store;
mod txn;
mod value;
mod version;
mod view;
mod watch;
mod ycsb;

#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use clap::error::ContextKind;
use clap::{CommandFactory, Parser, Subcommand};
use cluster::PLACEMENT_VARIABLE;
use error::{CliError, EXIT_USAGE};
use esker_node::version::BUILD;
use output::one_line;

/// A sharded, replicated key-value store
#[derive(Debug, Parser)]
#[command(
    name = "esker",
    bin_name = "esker",
    version = BUILD,
    after_help = "Examples:\n  esker playground\n  esker --placement 10.0.0.1:2379 --json region list\n  esker help kv scan"
)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Playground(serve::PlaygroundArguments),
    Start(serve::StartArguments),
    Cert(cert::CertArguments),
    Status(status::StatusArguments),
    Console(console::ConsoleArguments),
    Region(region::RegionArguments),
    Operator(operator::OperatorArguments),
    Scheduler(scheduler::SchedulerArguments),
    Config(config::ConfigArguments),
    Store(store::StoreArguments),
    Rule(rule::RuleArguments),
    Placement(placement::PlacementArguments),
    ClusterVersion(cluster_version::ClusterVersionArguments),
    Kv(kv::KvArguments),
    Txn(txn::TxnArguments),
    Import(import::ImportArguments),
    Export(export::ExportArguments),
    Watch(watch::WatchArguments),
    Gc(gc::GcArguments),
    Backup(backup::BackupArguments),
    Ycsb(ycsb::YcsbArguments),
    Debug(debug::DebugArguments),
    Completions(completions::CompletionsArguments),
    Manpages(manpages::ManpagesArguments),
    Version(version::VersionArguments),
}

/// Parses the process's arguments, runs the command, and reports its error.
pub fn main() -> ExitCode {
    let words: Vec<_> = std::env::args_os().collect();
    let (message, status) = match parse_arguments(&words).map(execute) {
        Ok(Ok(())) => return ExitCode::SUCCESS,
        // The reader has closed the pipe, as `head` does. That is not a failure.
        Ok(Err(error)) if error.is_broken_pipe() => return ExitCode::SUCCESS,
        Ok(Err(error)) => (one_line(&error), error.exit_status()),
        Err(error) if error.use_stderr() && wants_json(&words) => {
            // Only clap's first paragraph is the error. The others describe usage and help.
            let text = error.to_string();
            let reason = text.split("\n\n").next().and_then(|first| first.strip_prefix("error: "));
            (one_line(reason.unwrap_or("a subcommand is missing: see --help")), EXIT_USAGE)
        }
        Err(error) => return usage(&error),
    };
    if wants_json(&words) {
        let error = serde_json::json!({ "error": message, "exit_status": status });
        // If standard error is closed, too, there is no other place for a message.
        let _ = writeln!(std::io::stderr(), "{error}");
    } else {
        log::error(&message);
    }
    ExitCode::from(status)
}

/// Parses a command line. Every command takes `--version`, except where that word is a key or a
/// value.
fn parse_arguments(words: &[OsString]) -> Result<Arguments, clap::Error> {
    let words = command_first(words);
    Arguments::try_parse_from(&words).map_err(|error| {
        let with_version = Arguments::command().propagate_version(true);
        with_version.try_get_matches_from(&words).err().unwrap_or(error)
    })
}

/// Moves the options of `ClusterArguments` from before the command to after it. They are not options of
/// `esker` itself, because a server must neither accept them nor read `ESKER_PLACEMENT`.
fn command_first(words: &[OsString]) -> Vec<OsString> {
    const WITH_VALUE: [&str; 3] = ["--placement", "--certs-dir", "--user"];
    let mut at = 1;
    loop {
        at += match words.get(at).and_then(|word| word.to_str()) {
            Some("--json") => 1,
            Some(word) if WITH_VALUE.contains(&word) => 2,
            Some(word) if word.split_once('=').is_some_and(|it| WITH_VALUE.contains(&it.0)) => 1,
            _ => break,
        };
    }
    let mut words = words.to_vec();
    match words.get(at).and_then(|word| word.to_str()) {
        // Help must still work through a shell alias for `esker --placement …`.
        None | Some("help" | "completions" | "manpages") => {
            words.drain(words.len().min(1)..words.len().min(at));
        }
        Some(_) => words[1..=at].rotate_right(1),
    }
    words
}

/// Whether a command line has the option `--json`, and not only a key or a value of that name.
fn wants_json(words: &[OsString]) -> bool {
    match Arguments::command().try_get_matches_from(command_first(words)) {
        Ok(matches) => matches.subcommand().is_some_and(|(_, command)| {
            command.try_get_one::<bool>("json").ok().flatten() == Some(&true)
        }),
        Err(_) => words.iter().take_while(|word| *word != "--").any(|word| word == "--json"),
    }
}

/// Prints help, or what is wrong with the arguments.
fn usage(error: &clap::Error) -> ExitCode {
    let _ = error.print();
    let named = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
    // An argument need not be UTF-8, so the bytes are compared.
    let is_typed = |argument: OsString| argument.as_encoded_bytes().starts_with(b"--placement");
    if named.starts_with("--placement") && !std::env::args_os().any(is_typed) {
        let _ =
            writeln!(std::io::stderr(), "The value comes from the variable {PLACEMENT_VARIABLE}.");
    }
    ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(EXIT_USAGE))
}

fn execute(arguments: Arguments) -> Result<(), CliError> {
    match arguments.command {
        Command::Playground(arguments) => arguments.execute(),
        Command::Start(arguments) => arguments.execute(),
        Command::Cert(arguments) => arguments.execute(),
        Command::Status(arguments) => wait_for(arguments.execute()),
        Command::Console(arguments) => wait_for(arguments.execute()),
        Command::Debug(arguments) => wait_for(arguments.execute()),
        Command::Region(arguments) => wait_for(arguments.execute()),
        Command::Operator(arguments) => wait_for(arguments.execute()),
        Command::Scheduler(arguments) => wait_for(arguments.execute()),
        Command::Config(arguments) => wait_for(arguments.execute()),
        Command::Store(arguments) => wait_for(arguments.execute()),
        Command::Rule(arguments) => wait_for(arguments.execute()),
        Command::Placement(arguments) => wait_for(arguments.execute()),
        Command::ClusterVersion(arguments) => wait_for(arguments.execute()),
        Command::Kv(arguments) => wait_for(arguments.execute()),
        Command::Txn(arguments) => wait_for(arguments.execute()),
        Command::Import(arguments) => wait_for(arguments.execute()),
        Command::Export(arguments) => wait_for(arguments.execute()),
        Command::Watch(arguments) => wait_for(arguments.execute()),
        Command::Gc(arguments) => wait_for(arguments.execute()),
        Command::Backup(arguments) => wait_for(arguments.execute()),
        Command::Ycsb(arguments) => wait_for(arguments.execute()),
        Command::Completions(arguments) => arguments.execute(),
        Command::Manpages(arguments) => arguments.execute(),
        Command::Version(arguments) => arguments.execute(),
    }
}

/// Runs a client command to its end.
fn wait_for(command: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(CliError::Runtime)?
        .block_on(command)
}
