//! `esker config`: the cluster settings, which change while the cluster runs, and the check of a
//! node's configuration file.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use esker_client::AdminClient;
use esker_common::setting::canonical_name;
use esker_node::NodeSettings;
use esker_placement::gc::life_time;
use esker_rpc::proto::esker::scheduling_request::Change;
use esker_rpc::proto::esker::{self as wire, ChangeSetting};
use serde::Serialize;
use serde_json::Value;

use super::cluster::ClusterArguments;
use super::error::CliError;
use super::output::{Align, note, print, print_json, table};

/// The setting for the number of voters of a region that no rule covers.
const MAX_REPLICAS: &str = "max-replicas";

/// Shows and changes placement's settings, and checks a node's configuration file
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  esker config show")]
pub struct ConfigArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(subcommand)]
    command: ConfigCommand,
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Lists the settings with their values, defaults and ranges
    #[command(after_help = "Examples:\n  esker config show\n  esker config show max-replicas")]
    Show {
        /// Shows only this setting
        name: Option<String>,
    },
    /// Changes a setting for the whole cluster, immediately and durably
    ///
    /// Settings of a single node go in the file that `esker start --config` reads.
    #[command(
        after_help = "Examples:\n  esker config set merge-below-mib 0\n  esker config set merge-below-mib default"
    )]
    Set {
        /// The setting, as `esker config show` lists it
        name: String,
        /// A value in the form and the range that `esker config show` lists, or `default` to reset
        /// it
        #[arg(allow_hyphen_values = true)]
        value: String,
    },
    /// Checks a node's configuration file, and lists the resulting settings on this machine
    ///
    /// It needs no cluster. The exit status is 1 if `esker start --config` would refuse the file. It
    /// opens no path that the file names, such as certs-dir.
    #[command(after_help = "Example:\n  esker config check /etc/esker/esker.toml")]
    Check {
        /// The file
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
}

fn check(file: &Path, json: bool) -> Result<(), CliError> {
    let settings = NodeSettings::read(file).map_err(|error| CliError::Server(error.into()))?;
    let (values, warnings) = (settings.effective(), settings.warnings());
    if json {
        return print_json(&serde_json::json!({ "settings": values, "warnings": warnings }));
    }
    warnings.iter().for_each(|warning| note(&format!("warning: {warning}")));
    let cell = |value: Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let rows = values.into_iter().map(|(name, value)| vec![name, cell(value)]);
    print(&table(&[("SETTING", Align::Left), ("VALUE", Align::Right)], rows))
}

/// A setting of placement.
#[derive(Debug, Serialize)]
struct SettingView {
    name: String,
    value: u64,
    /// The value as `config set` takes it.
    value_text: String,
    default: u64,
    low: u64,
    high: u64,
    meaning: String,
}

impl From<wire::SettingState> for SettingView {
    fn from(state: wire::SettingState) -> Self {
        let wire::SettingState { name, value, default, low, high, meaning } = state;
        SettingView {
            value_text: value_text(&name, value),
            name,
            value,
            default,
            low,
            high,
            meaning,
        }
    }
}

/// A value of a setting, as `config set` takes it.
fn value_text(name: &str, value: u64) -> String {
    if name == life_time::NAME { life_time::text(value) } else { value.to_string() }
}

impl SettingView {
    fn range_text(&self) -> String {
        if self.name == life_time::NAME {
            return format!("off, or 1s to {}", life_time::text(self.high));
        }
        format!("{} to {}", self.low, self.high)
    }
}

impl ConfigArguments {
    pub async fn execute(self) -> Result<(), CliError> {
        let (name, change) = match self.command {
            ConfigCommand::Check { file } => return check(&file, self.cluster.json),
            ConfigCommand::Show { name } => (name.as_deref().map(canonical_name), None),
            ConfigCommand::Set { name, value } => {
                let name = canonical_name(&name);
                (Some(name.clone()), Some(Change::Set(ChangeSetting { name, value })))
            }
        };
        let admin = self.cluster.admin().await?;
        let is_set = change.is_some();
        let response = admin.placement().calls().configure_scheduling(change).await?;
        if !response.refusal.is_empty() {
            return Err(CliError::Server(response.refusal.into()));
        }
        if is_set && name.as_deref() == Some(MAX_REPLICAS) {
            note_missing_stores(&admin).await;
        }
        let mut settings: Vec<_> = response.settings.into_iter().map(SettingView::from).collect();
        if let Some(name) = name {
            settings.retain(|setting| setting.name == name);
            if settings.is_empty() {
                return Err(CliError::NoSetting(name));
            }
        }
        if self.cluster.json { print_json(&settings) } else { print(&setting_table(&settings)) }
    }
}

/// Warns if the cluster has too few stores for the rule `default`. The setting still takes effect,
/// because the stores may be added later.
async fn note_missing_stores(admin: &AdminClient) {
    let Ok(known) = admin.placement().calls().rules(false).await else { return };
    let is_default =
        |state: &&wire::RuleState| state.rule.as_ref().is_some_and(|rule| rule.name == "default");
    for missing in known.rules.iter().filter(is_default).flat_map(|state| &state.missing) {
        note(&format!("warning: regions cannot have that many replicas yet: {missing}"));
    }
}

fn setting_table(settings: &[SettingView]) -> String {
    let headers = [
        ("SETTING", Align::Left),
        ("VALUE", Align::Right),
        ("DEFAULT", Align::Right),
        ("RANGE", Align::Left),
        ("MEANING", Align::Left),
    ];
    table(
        &headers,
        settings.iter().map(|setting| {
            vec![
                setting.name.clone(),
                setting.value_text.clone(),
                value_text(&setting.name, setting.default),
                setting.range_text(),
                setting.meaning.clone(),
            ]
        }),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_shows_its_value_beside_its_default_and_its_range() {
        let state = wire::SettingState {
            name: "max-replicas".to_owned(),
            value: 5,
            default: 3,
            low: 1,
            high: 9,
            meaning: "voters of each region".to_owned(),
        };
        let text = setting_table(&[state.into()]);
        let row = text.lines().nth(1).expect("a row");
        assert_eq!(row, "max-replicas      5        3  1 to 9  voters of each region");
    }
}
