//! `esker gc`: moves the safe point, before which the stores remove old versions.

use std::time::{Duration, SystemTime};

use clap::{ArgGroup, Args};
use esker_client::TxnClient;
use esker_client::placement::GcStatus;
use esker_client::txn::Collected;
use esker_model::Timestamp;
use esker_placement::gc::life_time;
use esker_rpc::proto::pdpb::GcState;
use serde::Serialize;

use super::cluster::ClusterArguments;
use super::error::CliError;
use super::key::Text;
use super::number::{time, timestamp};
use super::output::{Align, print, print_json, table};
use super::txn::{ResolvedView, ago};
use super::view::duration;

/// Runs garbage collection of the old versions that transactions have left
///
/// It advances the safe point. Every key keeps its value at that point, and all newer ones. Reads
/// at earlier timestamps fail, and uncommitted transactions that began before it are rolled back.
/// The stores remove the versions in the background. The safe point never moves back, and stops at
/// GC barriers. It keeps the history that `gc-life-time` promises, unless --force is given.
///
/// Placement also advances the safe point automatically, unless `gc-life-time` is off: see
/// `esker config`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  esker gc\n  esker gc --keep 1m --force\n  \
                        esker gc --safe-point 471398437355126785\n  esker gc --show",
          group = ArgGroup::new("point").args(["keep", "safe_point"]))]
pub struct GcArguments {
    /// How much history to keep, such as 90s, 30m, 1h30m or 1d [default: gc-life-time]
    #[arg(long, value_name = "DURATION", value_parser = keep)]
    keep: Option<Duration>,
    /// An explicit safe point, such as a timestamp from `esker placement tso`
    #[arg(long, value_name = "TIMESTAMP", allow_negative_numbers = true,
          value_parser = timestamp)]
    safe_point: Option<Timestamp>,
    /// Lets --keep or --safe-point remove history that `gc-life-time` keeps
    #[arg(long, requires = "point")]
    force: bool,
    /// Shows the life time, the safe point and what holds it back, and moves nothing
    #[arg(long, conflicts_with_all = ["keep", "safe_point"])]
    show: bool,
    #[command(flatten)]
    cluster: ClusterArguments,
}

fn keep(typed: &str) -> Result<Duration, String> {
    time(typed).map_err(|advice| {
        format!("{advice}, and longer than your transactions last: older ones are rolled back")
    })
}

#[derive(Debug, Serialize)]
struct GcView {
    asked: u64,
    asked_text: String,
    previous: u64,
    previous_text: String,
    safe_point: u64,
    safe_point_text: String,
    held_by: Option<String>,
    locks: ResolvedView,
}

/// The state of garbage collection. A point that was never moved is 0.
#[derive(Debug, Serialize)]
struct StateView {
    safe_point: u64,
    safe_point_text: String,
    /// Ahead of the safe point while a collection resolves locks, and after one that failed to.
    txn_safe_point: u64,
    txn_safe_point_text: String,
    barriers: Vec<BarrierView>,
    /// `None` if automatic collection is off.
    life_time_ms: Option<u64>,
    held_by: Option<String>,
}

#[derive(Debug, Serialize)]
struct BarrierView {
    name: Text,
    timestamp: u64,
    timestamp_text: String,
    /// `None` if it stays until it is removed.
    ttl_ms: Option<u64>,
}

impl StateView {
    fn new(state: GcState, status: GcStatus) -> Self {
        let barriers = state.gc_barriers.into_iter().map(|barrier| BarrierView {
            name: Text(barrier.barrier_id.into()),
            timestamp: barrier.barrier_ts,
            timestamp_text: barrier.barrier_ts.to_string(),
            ttl_ms: (barrier.ttl_seconds != i64::MAX)
                .then(|| u64::try_from(barrier.ttl_seconds).unwrap_or(0).saturating_mul(1_000)),
        });
        let safe_point = status.safe_point.0;
        StateView {
            safe_point,
            safe_point_text: safe_point.to_string(),
            txn_safe_point: state.txn_safe_point,
            txn_safe_point_text: state.txn_safe_point.to_string(),
            barriers: barriers.collect(),
            life_time_ms: status.life_time.map(|time| time.as_millis() as u64),
            held_by: status.held_by,
        }
    }

    fn text(&self, now: Timestamp) -> String {
        let mut text = match self.safe_point {
            0 => "there is no safe point yet: all versions are kept".to_owned(),
            point => format!("the safe point is {}", ago(Timestamp(point), now)),
        };
        if self.txn_safe_point > self.safe_point {
            let ahead = ago(Timestamp(self.txn_safe_point), now);
            text += &format!("\na collection up to {ahead} has begun, and has not ended");
        }
        if let Some(holder) = &self.held_by {
            text += &format!("\nit is held back by {holder}");
        }
        text += &match self.life_time_ms {
            Some(ms) => {
                format!("\nautomatic collection is on: gc-life-time is {}", life_time::text(ms))
            }
            None => {
                "\nautomatic collection is off: `esker config set gc-life-time 10m` turns it on"
                    .to_owned()
            }
        };
        if self.barriers.is_empty() {
            return text + "\nthere are no barriers";
        }
        let headers = [("BARRIER", Align::Left), ("AT", Align::Left), ("ENDS IN", Align::Right)];
        let rows = self.barriers.iter().map(|barrier| {
            vec![
                barrier.name.cell(),
                ago(Timestamp(barrier.timestamp), now),
                barrier.ttl_ms.map_or("never".to_owned(), duration),
            ]
        });
        format!("{text}\n\n{}", table(&headers, rows))
    }
}

impl GcArguments {
    /// The safe point to ask for.
    fn target(&self, status: &GcStatus, now: Timestamp) -> Result<Timestamp, CliError> {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let before = |time| Timestamp::new(now.physical().saturating_sub(millis(time)), 0);
        let Some(asked) = self.safe_point.or(self.keep.or(status.life_time).map(before)) else {
            let why = "gc-life-time is off, so all history is kept: say with --keep or --safe-point \
                       how much of it to keep";
            return Err(CliError::Usage(why.to_owned()));
        };
        // The guard applies to neither a past point, which removes nothing, nor a future one, which
        // has its own error.
        let is_news = status.safe_point < asked && asked <= now;
        match status.life_time {
            Some(time) if is_news && asked > before(time) && !self.force => {
                Err(CliError::Usage(format!(
                    "this would remove history for good that gc-life-time keeps for {}: keep at \
                     least that much, or add --force",
                    life_time::text(millis(time))
                )))
            }
            _ => Ok(asked),
        }
    }

    pub async fn execute(self) -> Result<(), CliError> {
        let client = TxnClient::new(self.cluster.kv().await?);
        let now = client.timestamp().await;
        if self.show {
            // The role monitor may not draw timestamps. The local clock is good enough here,
            // because it only gives ages.
            let now = now.unwrap_or_else(|_| {
                let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
                Timestamp::new(since.as_millis() as u64, 0)
            });
            let placement = client.kv().placement();
            let status = placement.calls().gc_status().await?;
            let state = StateView::new(placement.calls().gc_state().await?, status);
            return if self.cluster.json { print_json(&state) } else { print(&state.text(now)) };
        }
        let now = now?;
        let asked = self.target(&client.kv().placement().calls().gc_status().await?, now)?;
        let Collected { previous, safe_point, held_by, locks } = client.gc(asked).await?;
        let locks = ResolvedView::from(locks);
        if self.cluster.json {
            let (asked, previous, safe_point) = (asked.0, previous.0, safe_point.0);
            return print_json(&GcView {
                asked,
                asked_text: asked.to_string(),
                previous,
                previous_text: previous.to_string(),
                safe_point,
                safe_point_text: safe_point.to_string(),
                held_by,
                locks,
            });
        }
        let mut lines = Vec::new();
        if safe_point > previous {
            lines.push(format!("the safe point is now {}", ago(safe_point, now)));
            lines.push(locks.to_string());
            lines.push("the stores remove older versions in the background".to_owned());
        } else {
            lines.push(format!("the safe point stays at {}", ago(safe_point, now)));
        }
        match held_by {
            Some(holder) => lines.push(format!("it cannot reach {}: {holder}", ago(asked, now))),
            None if asked < safe_point => {
                lines.push(format!("it does not go back to {}", ago(asked, now)))
            }
            None => {}
        }
        print(&lines.join("\n"))
    }
}
