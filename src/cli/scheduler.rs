//! `esker scheduler`: listing, pausing and resuming the schedulers that balance the cluster.

use std::time::Duration;

use clap::{Args, Subcommand};
use esker_rpc::proto::esker::scheduling_request::Change;
use esker_rpc::proto::esker::{PauseSchedulers, SchedulerState};
use serde::Serialize;

use super::cluster::ClusterArguments;
use super::error::CliError;
use super::number::time;
use super::output::{Align, print, print_json, table};
use super::view::duration;

/// Shows and pauses schedulers, which balance the cluster
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  esker scheduler list")]
pub struct SchedulerArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(subcommand)]
    command: SchedulerCommand,
}

#[derive(Debug, Subcommand)]
enum SchedulerCommand {
    /// Lists the schedulers, and whether they are paused
    ///
    /// Repairs cannot be paused: a region that lacks a replica always gets one.
    #[command(after_help = "Example:\n  esker scheduler list --json")]
    List,
    /// Pauses a scheduler until it is resumed
    ///
    /// Its running operators continue: `esker operator list` shows them.
    #[command(
        after_help = "Examples:\n  esker scheduler pause balance-region --for 30m\n  esker scheduler pause all"
    )]
    Pause {
        /// The scheduler, as `esker scheduler list` shows it, or `all`
        name: String,
        /// Resumes it automatically after this time, such as 90s, 30m, 2h or 1d
        #[arg(long = "for", value_name = "DURATION", value_parser = time)]
        time: Option<Duration>,
    },
    /// Resumes a paused scheduler
    #[command(after_help = "Example:\n  esker scheduler resume balance-region")]
    Resume {
        /// The scheduler, as `esker scheduler list` shows it, or `all`
        name: String,
    },
}

/// A scheduler as placement knows it.
#[derive(Debug, Serialize)]
struct SchedulerView {
    name: String,
    paused: bool,
    /// Milliseconds until it resumes by itself.
    paused_for_ms: Option<u64>,
    purpose: String,
}

impl From<SchedulerState> for SchedulerView {
    fn from(state: SchedulerState) -> Self {
        SchedulerView {
            name: state.name,
            paused: state.is_paused,
            paused_for_ms: Some(state.for_ms).filter(|for_ms| *for_ms != 0),
            purpose: state.purpose,
        }
    }
}

impl SchedulerArguments {
    pub async fn execute(self) -> Result<(), CliError> {
        let change = match self.command {
            SchedulerCommand::List => None,
            SchedulerCommand::Pause { name, time } => {
                let for_ms = time.map_or(0, |time| time.as_millis() as u64);
                Some(Change::Pause(PauseSchedulers { name, for_ms }))
            }
            SchedulerCommand::Resume { name } => Some(Change::Resume(name)),
        };
        let response =
            self.cluster.admin().await?.placement().calls().configure_scheduling(change).await?;
        if !response.refusal.is_empty() {
            return Err(CliError::Server(response.refusal.into()));
        }
        let schedulers: Vec<_> = response.schedulers.into_iter().map(SchedulerView::from).collect();
        if self.cluster.json {
            print_json(&schedulers)
        } else {
            print(&scheduler_table(&schedulers))
        }
    }
}

fn scheduler_table(schedulers: &[SchedulerView]) -> String {
    let headers = [("SCHEDULER", Align::Left), ("STATE", Align::Left), ("PURPOSE", Align::Left)];
    table(
        &headers,
        schedulers.iter().map(|scheduler| {
            let state = match (scheduler.paused, scheduler.paused_for_ms) {
                (false, _) => "on".to_owned(),
                (true, None) => "paused".to_owned(),
                (true, Some(for_ms)) => format!("paused for {}", duration(for_ms)),
            };
            vec![scheduler.name.clone(), state, scheduler.purpose.clone()]
        }),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_typed_with_its_unit() {
        for (typed, seconds) in
            [("90s", 90), ("5 m", 300), ("30m", 1_800), ("2h", 7_200), ("366d", 31_622_400)]
        {
            assert_eq!(time(typed), Ok(Duration::from_secs(seconds)), "{typed}");
        }
        for typed in ["", "5", "m", "0s", "-5m", "1,5h", "367d", "99999999999999999999d"] {
            assert!(time(typed).is_err(), "{typed}");
        }
    }

    #[test]
    fn a_paused_scheduler_says_for_how_long() {
        let state = |name: &str, for_ms| {
            SchedulerView::from(SchedulerState {
                name: name.to_owned(),
                purpose: "balances".to_owned(),
                is_paused: name != "merge",
                for_ms,
            })
        };
        let all = [state("merge", 0), state("balance-leader", 0), state("balance-region", 90_000)];
        let text = scheduler_table(&all);
        let rows: Vec<_> = text.lines().skip(1).collect();
        for (row, expected) in rows.iter().zip(["on ", "paused ", "paused for 1 min "]) {
            assert!(row.contains(expected), "{text}");
        }
    }
}
