//! `esker watch`: the changes of a range of keys, one line each, until it is interrupted.

mod view;

use std::io::{BufWriter, Write};
use std::time::Duration;

use clap::Args;
use esker_client::TxnClient;
use esker_client::watch::{Event, Watch, WatchOptions};
use esker_common::setting::parse_size;
use esker_model::{KeyRange, Timestamp};
use esker_rpc::convert::bound;
use futures_util::FutureExt;
use tokio::sync::oneshot;

use super::cluster::ClusterArguments;
use super::error::CliError;
use super::interrupt::Interrupt;
use super::key::Text;
use super::kv::KeyArguments;
use super::number::{Moment, moment, whole};
use super::output::note;

/// How long the stores are given to learn that the watch has ended.
const CLOSE_TIME: Duration = Duration::from_millis(20);

/// How long the command may take to end after a signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The smallest `--buffer`.
const MIN_BUFFER_BYTES: usize = 1 << 20;

const OUTPUT_BUFFER_BYTES: usize = 64 << 10;

/// Prints the changes of keys as they happen
///
/// Transactional keys: each commit, and about every second a `resolved` timestamp, up to which
/// nothing is missing. Pass the last one to --since to resume.
///
/// Raw keys (--raw): the present state, `synced`, and then each change. After a `gap`, changes in its
/// range may be missing, and the range's present state follows.
///
/// It follows splits, leader changes and restarts, and runs until it is interrupted. With --json,
/// each line is one object.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  esker watch --prefix user/\n  \
                        esker watch --prefix user/ --since -5m --ordered --json\n  \
                        esker watch --raw --from a --to m")]
pub struct WatchArguments {
    #[command(flatten)]
    keys: KeyArguments,
    /// Watches the raw keys of `esker kv`, not those of `esker txn`. They have no history, so
    /// --since, --snapshot, --previous, --ordered and --buffer do not apply
    #[arg(long, conflicts_with_all = ["since", "snapshot", "previous", "ordered"])]
    raw: bool,
    /// Prints the commits after a timestamp, or after a time before now such as -5m [default: now]
    #[arg(long, value_name = "TIMESTAMP", allow_hyphen_values = true, value_parser = moment)]
    since: Option<Moment>,
    /// Prints the pairs that exist at the start first
    #[arg(long)]
    snapshot: bool,
    /// With --raw: leaves the present state out
    #[arg(long, requires = "raw")]
    changes_only: bool,
    /// Prints the value that each change replaces, too
    #[arg(long)]
    previous: bool,
    /// Prints whole transactions in commit order, which delays them until they are resolved
    #[arg(long)]
    ordered: bool,
    /// The memory for changes that are not resolved yet. With --ordered, one transaction must fit
    /// [default: 64MiB]
    #[arg(long, value_name = "SIZE", conflicts_with = "raw", value_parser = buffer_bytes)]
    buffer: Option<usize>,
    /// Ends after this many changes; a transaction is printed whole
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = whole(1, u64::MAX))]
    limit: Option<u64>,
    #[command(flatten)]
    cluster: ClusterArguments,
}

fn buffer_bytes(typed: &str) -> Result<usize, String> {
    let bytes = parse_size(typed).and_then(|bytes| usize::try_from(bytes).ok());
    let bytes = bytes.filter(|bytes| *bytes >= MIN_BUFFER_BYTES);
    bytes.ok_or_else(|| "write a size from 1MiB, such as 256MiB".to_owned())
}

impl WatchArguments {
    pub async fn execute(self) -> Result<(), CliError> {
        let (from, to) = self.keys.bounds()?;
        let range = KeyRange::new(from.clone(), bound(to.clone()));
        let range = range.map_err(|_| CliError::EmptyRange { from: Text(from), to: Text(to) })?;
        let mut interrupt = Interrupt::listen().map_err(|error| CliError::Server(error.into()))?;
        let (stop, stopped) = oneshot::channel();
        tokio::spawn(async move {
            interrupt.recv().await;
            let _ = stop.send(());
            // If the command is still running after this time, it is blocked on a pipe that nobody
            // reads.
            tokio::time::sleep(STOP_TIMEOUT).await;
            std::process::exit(0);
        });
        let mut out = BufWriter::with_capacity(OUTPUT_BUFFER_BYTES, std::io::stdout());
        let ended = tokio::select! {
            ended = self.print_events(range, &mut out) => ended,
            _ = stopped => Ok(()),
        };
        // This lets the watch close its sessions in the background. Otherwise the stores would keep
        // them for some seconds.
        tokio::time::sleep(CLOSE_TIME).await;
        ended.and(out.flush().map_err(CliError::Output))
    }

    async fn open(&self, range: KeyRange) -> Result<Watch, CliError> {
        let kv = self.cluster.kv().await?;
        let mut options = WatchOptions::new();
        if self.raw {
            return Ok(kv.watch_with(range, options.snapshot(!self.changes_only)).await?);
        }
        let client = TxnClient::new(kv);
        match self.since {
            Some(Moment::At(at)) => options = options.since(at),
            Some(Moment::Ago(ago)) => {
                let ago_ms = u64::try_from(ago.as_millis()).unwrap_or(u64::MAX);
                let now_ms = client.timestamp().await?.physical();
                options = options.since(Timestamp::new(now_ms.saturating_sub(ago_ms), 0));
            }
            None => {}
        }
        if let Some(bytes) = self.buffer {
            options = options.buffer_bytes(bytes);
        }
        let options = options
            .snapshot(self.snapshot)
            .previous_values(self.previous)
            .commit_order(self.ordered);
        Ok(client.watch_with(range, options).await?)
    }

    async fn print_events(&self, range: KeyRange, out: &mut impl Write) -> Result<(), CliError> {
        let mut watch = self.open(range).await?;
        if !self.cluster.json {
            note(if self.raw {
                "Watching raw keys. Ctrl-C ends it."
            } else {
                "Watching transactional keys; those of `esker kv` need --raw. Ctrl-C ends it."
            });
        }
        let mut left = self.limit.unwrap_or(u64::MAX);
        while left > 0 {
            let event = next_event(&mut watch, out).await?;
            left = left.saturating_sub(match &event {
                Event::Change(_) | Event::RangeDeleted(_) => 1,
                Event::Transaction(commit) => commit.changes.len() as u64,
                _ => 0,
            });
            let written = if self.cluster.json {
                view::write_json(out, &event)
            } else {
                view::write_rows(out, &event)
            };
            written.map_err(CliError::Output)?;
        }
        Ok(())
    }
}

/// The next event. What was printed is flushed before any wait for it.
async fn next_event(watch: &mut Watch, out: &mut impl Write) -> Result<Event, CliError> {
    // A long run of events must not keep a signal waiting.
    tokio::task::consume_budget().await;
    if let Some(event) = watch.next().now_or_never() {
        return Ok(event?);
    }
    out.flush().map_err(CliError::Output)?;
    Ok(watch.next().await?)
}
