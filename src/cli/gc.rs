//! `esker gc`: moves the safe point, before which the stores remove old versions.

use std::time::Duration;

use clap::Args;
use esker_client::TxnClient;
use esker_client::txn::Collected;
use esker_model::Timestamp;
use serde::Serialize;

use super::cluster::ClusterArguments;
use super::error::CliError;
use super::number::{time, timestamp};
use super::output::{print, print_json};
use super::txn::{ResolvedView, ago};

/// Lets the stores remove the old versions that transactions have left
///
/// It moves the safe point forward. Every key keeps the value that it had at that point, and all
/// newer ones. Nothing can be read as of an earlier time any more, and transactions that began
/// before it and have not committed are rolled back. The stores remove the versions in the
/// background. The point never moves back, and stops at the barriers that programs have set.
///
/// Esker does not move the point by itself: run this regularly, unless a database on top does.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  esker gc\n  esker gc --keep 2h\n  \
                        esker gc --safe-point 471398437355126785")]
pub struct GcArguments {
    /// For how long back versions are kept, such as 90s, 30m, 2h or 1d
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = time)]
    keep: Duration,
    /// The new safe point instead, such as a timestamp from `esker placement tso`
    #[arg(long, value_name = "TIMESTAMP", conflicts_with = "keep", allow_negative_numbers = true,
          value_parser = timestamp)]
    safe_point: Option<Timestamp>,
    #[command(flatten)]
    cluster: ClusterArguments,
}

#[derive(Debug, Serialize)]
struct GcView {
    asked: u64,
    previous: u64,
    safe_point: u64,
    held_by: Option<String>,
    locks: ResolvedView,
}

impl GcArguments {
    pub async fn execute(self) -> Result<(), CliError> {
        let client = TxnClient::new(self.cluster.kv().await?);
        let now = client.timestamp().await?;
        let keep_ms = u64::try_from(self.keep.as_millis()).unwrap_or(u64::MAX);
        let kept = Timestamp::new(now.physical().saturating_sub(keep_ms), 0);
        let asked = self.safe_point.unwrap_or(kept);
        let Collected { previous, safe_point, held_by, locks } = client.gc(asked).await?;
        let locks = ResolvedView::from(locks);
        if self.cluster.json {
            let (asked, previous, safe_point) = (asked.0, previous.0, safe_point.0);
            return print_json(&GcView { asked, previous, safe_point, held_by, locks });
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
