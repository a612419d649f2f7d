//! `esker txn`: transactional reads and writes, and inspection of locks and versions.

mod view;

use std::time::Duration;

use bytes::Bytes;
use clap::{Args, Subcommand};
use esker_client::{ClientError, Snapshot, Transaction, TxnClient, TxnOptions};
use esker_model::Timestamp;
use serde::Serialize;
use serde_json::json;

use self::view::{HistoryView, LockView, lock_table};
pub(super) use self::view::{ResolvedView, ago};
use super::cluster::ClusterArguments;
use super::error::CliError;
use super::key::Text;
use super::kv::{
    DeletionArguments, KeyArguments, RangeArguments, note_more, print_pairs, stored_key,
};
use super::number::{Moment, moment};
use super::output::{note, print, print_json};
use super::value::{PrintArguments, ValueArguments};

/// How far back a stale read reads by default. Every replica can usually serve a read of that age.
const DEFAULT_STALENESS: Duration = Duration::from_secs(5);

/// Reads and writes keys in transactions, and shows their locks and versions
///
/// Each command is one transaction. A key is for `esker txn` or for `esker kv`, never for both. Keys
/// and values are text, as for `esker kv`: `\xNN` stands for any byte.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  esker txn put balance/alice 100")]
pub struct TxnArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(subcommand)]
    command: TxnCommand,
}

#[derive(Debug, Subcommand)]
enum TxnCommand {
    /// Prints the value of a key; exit status 3 if there is none
    #[command(after_help = "Examples:\n  esker txn get balance/alice\n  \
                            esker txn get balance/alice --at -5s --stale\n  \
                            esker txn get balance/alice --at 471398437355126785")]
    Get {
        /// The key
        #[arg(value_name = "KEY", allow_hyphen_values = true, value_parser = stored_key)]
        key: Text,
        #[command(flatten)]
        at: AtArgument,
        #[command(flatten)]
        print: PrintArguments,
    },
    /// Stores a value under a key, and prints the timestamp of the commit
    ///
    /// Writers of one key take turns. If another holds the key for 10 s, the command fails and
    /// writes nothing.
    #[command(after_help = "Example:\n  esker txn put balance/alice 100")]
    Put {
        /// The key
        #[arg(value_name = "KEY", allow_hyphen_values = true, value_parser = stored_key)]
        key: Text,
        #[command(flatten)]
        value: ValueArguments,
    },
    /// Removes a key, whether it exists or not, and prints the timestamp of the commit
    #[command(after_help = "Example:\n  esker txn delete balance/alice")]
    Delete {
        /// The key
        #[arg(value_name = "KEY", allow_hyphen_values = true, value_parser = stored_key)]
        key: Text,
    },
    /// Removes all keys of a range in one transaction, and prints the timestamp of the commit
    ///
    /// Its cost does not grow with the number of keys. Reads as of an earlier time still find them,
    /// until garbage collection frees their space. Raw keys stay.
    #[command(after_help = "Examples:\n  esker txn delete-range --prefix balance/\n  \
                            esker txn delete-range --from log/2025 --to log/2026")]
    DeleteRange(DeletionArguments),
    /// Prints the number of keys in a range, as of one moment
    ///
    /// The stores count their own keys, regions in parallel.
    #[command(after_help = "Examples:\n  esker txn count --prefix balance/\n  \
                            esker txn count --prefix balance/ --at -5s --stale")]
    Count {
        #[command(flatten)]
        keys: KeyArguments,
        #[command(flatten)]
        at: AtArgument,
    },
    /// Prints the pairs of a range in the order of their keys, all as of one moment
    #[command(after_help = "Example:\n  esker txn scan --prefix balance/ --limit 10")]
    Scan {
        #[command(flatten)]
        range: RangeArguments,
        #[command(flatten)]
        at: AtArgument,
        /// Begins at the end of the range, and prints in descending order
        #[arg(long)]
        reverse: bool,
    },
    /// Lists the locks of transactions that are in flight, or whose clients have died
    ///
    /// An abandoned lock is harmless: the next client that meets it resolves it, once its time to
    /// live has expired. That time counts from the transaction's start, and heartbeats extend only
    /// the primary lock.
    #[command(after_help = "Examples:\n  esker txn locks\n  esker txn locks --resolve")]
    Locks {
        #[command(flatten)]
        range: RangeArguments,
        /// Resolves the locks of dead clients by committing or rolling back, and counts them. Locks
        /// of live clients stay
        #[arg(long, conflicts_with = "limit")]
        resolve: bool,
    },
    /// Shows the lock and every version of a key, the newest first; exit status 3 if there is none
    #[command(after_help = "Example:\n  esker txn show balance/alice")]
    Show {
        /// The key
        #[arg(value_name = "KEY", allow_hyphen_values = true, value_parser = stored_key)]
        key: Text,
    },
}

#[derive(Debug, Args)]
struct AtArgument {
    /// Reads as of a time before now, such as -5s, or of a timestamp that `esker txn show` prints
    /// [default: now]
    #[arg(long, value_name = "TIMESTAMP", allow_hyphen_values = true, value_parser = moment)]
    at: Option<Moment>,
    /// Reads from any replica without asking the leader, as of --at or of 5 s ago
    #[arg(long, conflicts_with = "follower")]
    stale: bool,
    /// Reads from a follower, which first asks the leader how far it must have applied its log
    #[arg(long)]
    follower: bool,
}

impl AtArgument {
    async fn snapshot(&self, client: &TxnClient) -> Result<Snapshot, ClientError> {
        let at = match self.at.or(self.stale.then_some(Moment::Ago(DEFAULT_STALENESS))) {
            Some(Moment::At(at)) => at,
            Some(Moment::Ago(ago)) if !ago.is_zero() => {
                let ago_ms = u64::try_from(ago.as_millis()).unwrap_or(u64::MAX);
                Timestamp::new(client.timestamp().await?.physical().saturating_sub(ago_ms), 1)
            }
            _ => client.timestamp().await?,
        };
        let snapshot = client.snapshot(at);
        Ok(match (self.stale, self.follower) {
            (true, _) => snapshot.stale(),
            (false, true) => snapshot.on_followers(),
            (false, false) => snapshot,
        })
    }
}

#[derive(Debug, Serialize)]
struct Committed {
    done: bool,
    commit_ts: u64,
    commit_ts_text: String,
}

impl TxnArguments {
    pub async fn execute(self) -> Result<(), CliError> {
        // A value and a range to delete are validated before the command connects to the cluster.
        if let TxnCommand::DeleteRange(deletion) = &self.command {
            deletion.range()?;
        }
        let value = match &self.command {
            TxnCommand::Put { value, .. } => value.read()?,
            _ => Bytes::new(),
        };
        let client = TxnClient::new(self.cluster.kv().await?);
        let ended = self.command.execute(&client, value, self.cluster.json).await;
        client.flush().await;
        ended
    }
}

impl TxnCommand {
    /// `value` is the one that `put` writes.
    async fn execute(self, client: &TxnClient, value: Bytes, json: bool) -> Result<(), CliError> {
        match self {
            TxnCommand::Get { key, at, print } => {
                let value = at.snapshot(client).await?.get(key.0.clone()).await?;
                print.print(key, value, json)
            }
            TxnCommand::Put { key, .. } => print_commit(client.put(key.0, value).await?, json),
            TxnCommand::Delete { key } => print_commit(client.delete(key.0).await?, json),
            TxnCommand::DeleteRange(deletion) => {
                let range = deletion.range()?;
                let delete = async move |txn: &mut Transaction| txn.delete_range(range).await;
                let (deleted, stats) = client.run_with_stats(TxnOptions::default(), delete).await;
                deleted?;
                print_commit(stats.commit_ts.expect("the transaction has committed"), json)
            }
            TxnCommand::Scan { range, at, reverse } => {
                let scan = at.snapshot(client).await?.range(range.range()?);
                print_pairs(scan, range.limit as usize, reverse, json).await
            }
            TxnCommand::Count { keys, at } => {
                let count = at.snapshot(client).await?.count(keys.range()?).await?;
                if json {
                    print_json(&json!({ "count": count }))
                } else {
                    print(&count.to_string())
                }
            }
            TxnCommand::Locks { range, resolve: true } => {
                let resolved = ResolvedView::from(client.resolve_abandoned(range.range()?).await?);
                if json { print_json(&resolved) } else { print(&resolved.to_string()) }
            }
            TxnCommand::Locks { range, resolve: false } => list_locks(client, &range, json).await,
            TxnCommand::Show { key } => show(client, key, json).await,
        }
    }
}

async fn show(client: &TxnClient, key: Text, json: bool) -> Result<(), CliError> {
    let history = client.history(key.0.clone()).await?;
    // A raw key may have a rollback record, left by a transaction that was refused on it.
    if history.lock.is_none() && history.versions.iter().all(|version| version.value.is_none()) {
        if client.kv().get(key.0.clone()).await?.is_some() {
            return Err(CliError::RawKey(key));
        }
        if history.versions.is_empty() {
            return Err(CliError::NoSuchKey(key));
        }
    }
    let view = HistoryView::new(key, history, client.timestamp().await?);
    if json { print_json(&view) } else { print(&view.text()) }
}

async fn list_locks(
    client: &TxnClient,
    range: &RangeArguments,
    json: bool,
) -> Result<(), CliError> {
    let mut locks = client.locks(range.range()?, range.limit + 1).await?;
    let next = if locks.len() > range.limit as usize { locks.pop() } else { None };
    let now = client.timestamp().await?;
    let locks: Vec<LockView> = locks.into_iter().map(|lock| LockView::new(lock, now)).collect();
    if json {
        print_json(&locks)?;
    } else {
        print(&lock_table(&locks))?;
    }
    match next {
        Some(next) => note_more("locks", "--from", &Text(next.key)),
        None if locks.is_empty() && !json => note("there are no locks"),
        None => {}
    }
    Ok(())
}

fn print_commit(commit: Timestamp, json: bool) -> Result<(), CliError> {
    if json {
        print_json(&Committed {
            done: true,
            commit_ts: commit.0,
            commit_ts_text: commit.0.to_string(),
        })
    } else {
        print(&format!("committed at {}", commit.0))
    }
}
