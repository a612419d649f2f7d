//! `esker watch`: the changes of a range of keys, one line each, until it is interrupted.

use std::io::{BufWriter, Write};
use std::time::Duration;

use clap::Args;
use esker_client::TxnClient;
use esker_client::watch::{Change, ChangeKind, Event, Watch, WatchOptions};
use esker_model::{KeyRange, Timestamp};
use esker_rpc::convert::{bound, end_key};
use futures_util::FutureExt;
use serde_json::{Value, json};

use super::cluster::ClusterArguments;
use super::error::CliError;
use super::interrupt::Interrupt;
use super::key::Text;
use super::kv::KeyArguments;
use super::number::whole;
use super::output::note;

/// How long the stores are given to learn that the watch has ended.
const CLOSE_TIME: Duration = Duration::from_millis(20);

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
                        esker watch --prefix user/ --since 470745613516800001 --ordered --json\n  \
                        esker watch --raw --from a --to m")]
pub struct WatchArguments {
    #[command(flatten)]
    keys: KeyArguments,
    /// Watches the raw keys of `esker kv`, not those of `esker txn`
    #[arg(long, conflicts_with_all = ["since", "snapshot", "previous", "ordered"])]
    raw: bool,
    /// Prints the commits after this timestamp, which must not be below the GC safe point
    #[arg(long, value_name = "TS", allow_negative_numbers = true, value_parser = whole(0, u64::MAX))]
    since: Option<u64>,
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
    /// Ends after so many changes; a transaction is printed whole
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = whole(1, u64::MAX))]
    limit: Option<u64>,
    #[command(flatten)]
    cluster: ClusterArguments,
}

impl WatchArguments {
    pub async fn execute(self) -> Result<(), CliError> {
        let (from, to) = self.keys.bounds()?;
        let range = KeyRange::new(from.clone(), bound(to.clone()));
        let range = range.map_err(|_| CliError::EmptyRange { from: Text(from), to: Text(to) })?;
        let mut interrupt = Interrupt::listen().map_err(|error| CliError::Server(error.into()))?;
        let mut out = BufWriter::new(std::io::stdout());
        let ended = tokio::select! {
            ended = self.print_events(range, &mut out) => ended,
            _ = interrupt.recv() => Ok(()),
        };
        // The watch closes its sessions in the background. Otherwise they would last for some seconds.
        tokio::time::sleep(CLOSE_TIME).await;
        ended.and(out.flush().map_err(CliError::Output))
    }

    async fn open(&self, range: KeyRange) -> Result<Watch, CliError> {
        let kv = self.cluster.kv().await?;
        let mut options = WatchOptions::new();
        if self.raw {
            return Ok(kv.watch_with(range, options.snapshot(!self.changes_only)).await?);
        }
        if let Some(since) = self.since {
            options = options.since(Timestamp(since));
        }
        let options = options
            .snapshot(self.snapshot)
            .previous_values(self.previous)
            .commit_order(self.ordered);
        Ok(TxnClient::new(kv).watch_with(range, options).await?)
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
                writeln!(out, "{}", self.json(&event))
            } else {
                lines(&event).iter().try_for_each(|line| writeln!(out, "{line}"))
            };
            written.map_err(CliError::Output)?;
        }
        Ok(())
    }

    fn json(&self, event: &Event) -> Value {
        let of_range = |what: &str, range: &KeyRange| json!({ "event": what, "from": Text(range.start().clone()), "to": Text(end_key(range)) });
        let of_change = |change: &Change| {
            let (key, value) = (Text(change.key.clone()), change.value.clone().map(Text));
            let mut object = json!({ "event": name(change.kind), "key": key, "value": value });
            if self.raw {
                object["expires_at"] = json!(change.expires_at);
            } else {
                object["start_ts"] = json!(change.start_ts.map(|at| at.0));
                object["commit_ts"] = json!(change.commit_ts.map(|at| at.0));
            }
            if self.previous {
                object["previous"] = json!(change.previous.clone().map(Text));
            }
            object
        };
        match event {
            Event::Change(change) => of_change(change),
            Event::Transaction(commit) => json!({
                "event": "transaction",
                "start_ts": commit.start_ts.0,
                "commit_ts": commit.commit_ts.0,
                "changes": commit.changes.iter().map(of_change).collect::<Vec<_>>(),
            }),
            Event::Resolved(at) => json!({ "event": "resolved", "resolved_ts": at.0 }),
            Event::RangeDeleted(range) => of_range("delete-range", range),
            Event::Gap(range) => of_range("gap", range),
            Event::Synced => json!({ "event": "synced" }),
            _ => json!({ "event": "unknown" }),
        }
    }
}

/// An event as rows, whose cells are two spaces apart.
fn lines(event: &Event) -> Vec<String> {
    let row = |what: &str, cells: Vec<String>| {
        format!("{what:<12}  {}", cells.join("  ")).trim_end().to_owned()
    };
    let range_row = |what: &str, range: &KeyRange| {
        row(what, vec![Text(range.start().clone()).bound(), Text(end_key(range)).bound()])
    };
    let change_row = |change: &Change| {
        let mut cells: Vec<String> = change.commit_ts.iter().map(|at| at.0.to_string()).collect();
        cells.push(Text(change.key.clone()).cell());
        cells.extend(change.value.clone().map(|value| Text(value).bound()));
        cells.extend(change.previous.clone().map(|value| format!("was {}", Text(value).bound())));
        row(name(change.kind), cells)
    };
    match event {
        Event::Change(change) => vec![change_row(change)],
        Event::Transaction(commit) => {
            let cells =
                vec![commit.commit_ts.0.to_string(), format!("started {}", commit.start_ts.0)];
            [row("transaction", cells)]
                .into_iter()
                .chain(commit.changes.iter().map(change_row))
                .collect()
        }
        Event::Resolved(at) => vec![row("resolved", vec![at.0.to_string()])],
        Event::RangeDeleted(range) => vec![range_row("delete-range", range)],
        Event::Gap(range) => vec![range_row("gap", range)],
        Event::Synced => vec![row("synced", Vec::new())],
        _ => Vec::new(),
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

fn name(kind: ChangeKind) -> &'static str {
    match kind {
        ChangeKind::Existing => "existing",
        ChangeKind::Put => "put",
        ChangeKind::Delete => "delete",
        ChangeKind::Expire => "expire",
        _ => "unknown",
    }
}
