//! `esker operator`: the changes of regions that placement carries out, step by step.

use clap::{Args, Subcommand};
use esker_client::AdminClient;
use esker_model::RegionId;
use esker_rpc::proto::esker as wire;
use serde::Serialize;

use super::cluster::ClusterArguments;
use super::error::CliError;
use super::output::{Align, one_line, print, print_json, table};
use super::view::duration;

/// Shows and cancels operators, the region changes that placement carries out
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  esker operator list")]
pub struct OperatorArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(subcommand)]
    command: OperatorCommand,
}

#[derive(Debug, Subcommand)]
enum OperatorCommand {
    /// Lists the running operators
    ///
    /// KIND is the operator's origin: `replica` repairs a region, `place` improves the isolation of
    /// its replicas, `leader`, `region` and `hot` balance leaders, data and load, `split` splits a
    /// region, `scatter` serves a client's request, `merge` merges regions, and `admin` serves a
    /// user's command.
    #[command(after_help = "Example:\n  esker operator list --json")]
    List,
    /// Shows a region's running operator, or its last one
    #[command(after_help = "Example:\n  esker operator show 2")]
    Show {
        /// The region
        #[arg(value_name = "REGION", allow_negative_numbers = true,
              value_parser = super::region::region)]
        region: RegionId,
    },
    /// Cancels a region's running operator
    ///
    /// Replicas that it added are removed, unless they are already voters. A scheduler may soon
    /// create the same operator again.
    #[command(after_help = "Example:\n  esker operator cancel 2")]
    Cancel {
        /// The region
        #[arg(value_name = "REGION", allow_negative_numbers = true,
              value_parser = super::region::region)]
        region: RegionId,
    },
}

/// An operator as placement knows it.
#[derive(Debug, Serialize)]
struct OperatorView {
    region: u64,
    kind: String,
    reason: String,
    /// `running`, `done` or `given up`.
    state: &'static str,
    /// Why it was aborted.
    given_up: Option<String>,
    /// Milliseconds since it began.
    age_ms: u64,
    steps: Vec<StepView>,
}

#[derive(Debug, Serialize)]
struct StepView {
    what: String,
    done: bool,
}

impl From<wire::Operator> for OperatorView {
    fn from(operator: wire::Operator) -> Self {
        let state = match operator.state() {
            wire::OperatorState::Running => "running",
            wire::OperatorState::Done => "done",
            wire::OperatorState::GivenUp => "given up",
            wire::OperatorState::Unknown => "unknown",
        };
        let step = |step: wire::OperatorStep| StepView { what: step.what, done: step.is_done };
        OperatorView {
            region: operator.region_id,
            kind: operator.kind,
            reason: operator.reason,
            state,
            given_up: Some(operator.given_up).filter(|why| !why.is_empty()),
            age_ms: operator.age_ms,
            steps: operator.steps.into_iter().map(step).collect(),
        }
    }
}

impl OperatorArguments {
    pub async fn execute(self) -> Result<(), CliError> {
        let json = self.cluster.json;
        let admin = self.cluster.admin().await?;
        let operator = match self.command {
            OperatorCommand::List => {
                let running = admin.placement().calls().operators(None, 0).await?.operators;
                let running: Vec<_> = running.into_iter().map(OperatorView::from).collect();
                return if json { print_json(&running) } else { print(&operator_table(&running)) };
            }
            OperatorCommand::Show { region } => last_of(&admin, region).await?,
            OperatorCommand::Cancel { region } => {
                let response = admin.placement().calls().cancel_operator(region).await?;
                match response.operator {
                    Some(operator) => operator.into(),
                    None => return Err(CliError::Server(response.refusal.into())),
                }
            }
        };
        if json { print_json(&operator) } else { print(&operator.text()) }
    }
}

/// A region's running operator, or else its last one.
async fn last_of(admin: &AdminClient, region: RegionId) -> Result<OperatorView, CliError> {
    let mut found = admin.placement().calls().operators(Some(region), 0).await?.operators;
    match found.pop() {
        Some(operator) => Ok(operator.into()),
        None => {
            admin.region(region).await?;
            Err(CliError::NoOperator(region))
        }
    }
}

fn operator_table(operators: &[OperatorView]) -> String {
    let headers = [
        ("REGION", Align::Right),
        ("KIND", Align::Left),
        ("AGE", Align::Right),
        ("STEP", Align::Left),
        ("REASON", Align::Left),
    ];
    table(
        &headers,
        operators.iter().map(|operator| {
            let done = operator.steps.iter().filter(|step| step.done).count();
            let step = operator.steps.get(done).map_or("-", |step| step.what.as_str());
            let number = operator.steps.len().min(done + 1);
            vec![
                operator.region.to_string(),
                operator.kind.clone(),
                duration(operator.age_ms),
                format!("{number} of {}: {step}", operator.steps.len()),
                one_line(&operator.reason),
            ]
        }),
    )
}

impl OperatorView {
    /// The human-readable text.
    fn text(&self) -> String {
        let why = self.given_up.as_ref().map_or_else(String::new, |why| format!(": {why}"));
        let mut text = format!(
            "{}\nkind:    {}\nstate:   {}{why}\nbegan:   {} ago\n",
            self.reason,
            self.kind,
            self.state,
            duration(self.age_ms)
        );
        for step in &self.steps {
            text += &format!("\n{}  {}", if step.done { "done" } else { "    " }, step.what);
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operator(state: wire::OperatorState, given_up: &str) -> OperatorView {
        let step = |what: &str, is_done| wire::OperatorStep { what: what.to_owned(), is_done };
        OperatorView::from(wire::Operator {
            region_id: 2,
            kind: "admin".to_owned(),
            reason: "region 2: replicas changed on request".to_owned(),
            steps: vec![step("add learner 9 on store 4", true), step("fill 9 on store 4", false)],
            state: state.into(),
            given_up: given_up.to_owned(),
            age_ms: 1_500,
        })
    }

    #[test]
    fn an_operator_shows_its_step_and_its_reason() {
        let text = operator_table(&[operator(wire::OperatorState::Running, "")]);
        let row = text.lines().nth(1).expect("a row");
        let expected =
            "admin  1.5 s  2 of 2: fill 9 on store 4  region 2: replicas changed on request";
        assert!(row.ends_with(expected), "{text}");
    }

    #[test]
    fn an_operator_that_was_given_up_says_why_and_how_far_it_came() {
        let view = operator(wire::OperatorState::GivenUp, "store 4 does not answer");
        let text = view.text();
        for line in [
            "region 2: replicas changed on request",
            "state:   given up: store 4 does not answer",
            "done  add learner 9 on store 4",
            "      fill 9 on store 4",
        ] {
            assert!(text.lines().any(|known| known == line), "{line}: {text}");
        }
        let json = serde_json::to_value(&view).expect("plain data");
        assert_eq!((&json["region"], &json["steps"][0]["done"]), (&2.into(), &true.into()));
    }
}
