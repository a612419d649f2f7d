//! `esker store`: the processes that hold replicas, what is set of them, and how they leave the cluster.

pub mod disconnected;
mod drain;

use std::str::FromStr;

use clap::{ArgGroup, Args, Subcommand};
use esker_client::AdminClient;
use esker_model::StoreId;
use esker_rpc::proto::esker::scheduling_request::Change;
use esker_rpc::proto::esker::{ChangeStore, CopyLimits, Retirement};
use esker_rpc::proto::metapb::StoreLabel;
use esker_rpc::text::Printable;
use indicatif::HumanBytes;

use super::cluster::ClusterArguments;
use super::error::CliError;
use super::number::whole;
use super::output::{print, print_json};
use super::region::store;
use super::view::{DEFAULT_WEIGHT, RegionView, StoreView, labels_text, store_table};

/// The weights that a store can have, in hundredths.
const MIN_WEIGHT: u32 = 0;
const MAX_WEIGHT: u32 = 10_000;
/// The most replicas that may be copied to a store or from it at the same time, and the most MiB in a second.
const MAX_CONCURRENT_COPIES: u32 = 1_024;
const MAX_COPY_MIB_PER_SECOND: u32 = 1 << 20;

/// Shows and changes stores, the processes that hold the replicas of regions
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  esker store list")]
pub struct StoreArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(subcommand)]
    command: StoreCommand,
}

#[derive(Debug, Subcommand)]
enum StoreCommand {
    /// Lists all stores with the numbers of their regions and leaders
    ///
    /// STATE is `up`, `disconnected` after 20 seconds without a heartbeat and `down` after 30
    /// minutes, when the store's replicas are replaced. It is `offline` while the store is emptied, and
    /// `tombstone` when it has left the cluster. A store with a `disk full` takes deletes, and
    /// no more data. HEARTBEAT is the time since the last
    /// heartbeat, by the placement driver's own clock. `none for 5 s` means that the store has been
    /// silent since the present leader of the placement driver began to lead.
    #[command(after_help = "Examples:\n  esker store list --json\n  esker store list --all")]
    List {
        /// Also those that have left the cluster
        #[arg(long)]
        all: bool,
    },
    /// Shows one store, and what is set of it
    #[command(after_help = "Example:\n  esker store show 4")]
    Show {
        /// The store
        #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = store)]
        id: StoreId,
    },
    /// Empties a store, which then leaves the cluster
    ///
    /// The store serves while its replicas move to others. Clients see no error. When nothing is left on it, it
    /// is a tombstone, and its address is free: its process ends by itself, unless it has a member of the
    /// placement driver. The command returns at once, and the store is emptied all the same. `esker store show`
    /// says how much is left.
    #[command(
        after_help = "Examples:\n  esker store drain 4 --wait\n  esker store drain 4 --cancel"
    )]
    Drain {
        /// The store
        #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = store)]
        id: StoreId,
        /// Waits until the store has left the cluster
        #[arg(long)]
        wait: bool,
        /// Has the store stay after all. Moves that have begun are completed, and balance fills it again
        #[arg(long, conflicts_with = "wait")]
        cancel: bool,
    },
    /// Takes a store out of the cluster, also if it does not answer
    ///
    /// What is on it moves to other stores first, or is made anew from the other replicas if the store does not
    /// answer. The command waits for that. Ctrl-C ends the command, and `esker store drain ID --cancel` the rest.
    #[command(after_help = "Examples:\n  esker store remove 4\n  esker store remove 4 --force")]
    Remove {
        /// The store
        #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = store)]
        id: StoreId,
        /// Does not wait, because the store's disk is gone: the store can never come back. Refused while it
        /// answers, and if a region would lose its majority
        #[arg(long)]
        force: bool,
    },
    /// Moves everything from a store to a new one, and takes it out of the cluster
    ///
    /// The new store has to run. It gets the old one's replicas, as far as its labels make it a good place for
    /// them, and clients see no error.
    #[command(after_help = "Examples:\n  esker store replace 4\n  esker store replace 4 --by 17")]
    Replace {
        /// The store that goes
        #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = store)]
        id: StoreId,
        /// The store that takes its place [default: the only one that is empty]
        #[arg(long, value_name = "STORE", allow_negative_numbers = true, value_parser = store)]
        by: Option<StoreId>,
    },
    /// Sets labels of a store, such as where it is
    ///
    /// They win over those that the store is started with, also after its next start. A label without a value,
    /// as in `zone=`, is taken away.
    #[command(
        after_help = "Examples:\n  esker store label 4 zone=a rack=7\n  esker store label 4 --reset"
    )]
    Label {
        /// The store
        #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = store)]
        id: StoreId,
        /// The labels
        #[arg(value_name = "KEY=VALUE", value_delimiter = ',', required_unless_present = "reset")]
        labels: Vec<Label>,
        /// Forgets the labels that were set before, so that those of the store's start hold again
        #[arg(long)]
        reset: bool,
    },
    /// Limits how much a store is burdened by replicas that are copied
    ///
    /// What is not given is as for all other stores: see `esker config show`.
    #[command(
        after_help = "Examples:\n  esker store limit 4 --incoming 1 --incoming-mib 20\n  esker store limit 4 --reset",
        group = any_of(["incoming", "outgoing", "incoming_mib", "outgoing_mib", "reset"])
    )]
    Limit {
        /// The store
        #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = store)]
        id: StoreId,
        /// Replicas that may be copied to the store at the same time
        #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = whole(1, MAX_CONCURRENT_COPIES))]
        incoming: Option<u32>,
        /// Replicas that may be copied from the store at the same time
        #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = whole(1, MAX_CONCURRENT_COPIES))]
        outgoing: Option<u32>,
        /// MiB a second that are copied to the store, on average
        #[arg(long, value_name = "MIB", allow_negative_numbers = true, value_parser = whole(1, MAX_COPY_MIB_PER_SECOND))]
        incoming_mib: Option<u32>,
        /// MiB a second that are copied from the store, on average
        #[arg(long, value_name = "MIB", allow_negative_numbers = true, value_parser = whole(1, MAX_COPY_MIB_PER_SECOND))]
        outgoing_mib: Option<u32>,
        /// As for all other stores
        #[arg(long, conflicts_with_all = ["incoming", "outgoing", "incoming_mib", "outgoing_mib"])]
        reset: bool,
    },
    /// Gives a store more or fewer leaders, or more or less data, than other stores have
    ///
    /// A store with a larger disk gets more data by itself.
    #[command(
        after_help = "Example:\n  esker store weigh 4 --leaders 50 --data 200",
        group = any_of(["leaders", "data"])
    )]
    Weigh {
        /// The store
        #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = store)]
        id: StoreId,
        /// How many regions it leads beside a usual store, in hundredths
        #[arg(long, value_name = "PERCENT", allow_negative_numbers = true,
              value_parser = whole(MIN_WEIGHT, MAX_WEIGHT))]
        leaders: Option<u32>,
        /// How much data it has beside a usual store with a disk of the same size, in hundredths
        #[arg(long, value_name = "PERCENT", allow_negative_numbers = true,
              value_parser = whole(MIN_WEIGHT, MAX_WEIGHT))]
        data: Option<u32>,
    },
    /// Moves all leaders away from a store, and gives it none until it is allowed to lead again
    ///
    /// It keeps its replicas. `esker store show` says how many regions it still leads. No leader moves while the
    /// scheduler `evict-leader` is paused. One that `esker region transfer-leader` moves there is moved away again.
    #[command(after_help = "Example:\n  esker store evict-leaders 4")]
    EvictLeaders {
        /// The store
        #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = store)]
        id: StoreId,
    },
    /// Lets a store lead again, also one that was found to be slow
    #[command(after_help = "Example:\n  esker store allow-leaders 4")]
    AllowLeaders {
        /// The store
        #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = store)]
        id: StoreId,
    },
}

/// Options of which a command needs one at least.
fn any_of<const N: usize>(options: [&'static str; N]) -> ArgGroup {
    ArgGroup::new("any").args(options).required(true).multiple(true)
}

/// A label to be set. One without a value is taken away.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Label {
    key: String,
    value: String,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a label: write zone=a to set one, and zone= to take it away")]
struct MalformedLabel(String);

impl FromStr for Label {
    type Err = MalformedLabel;

    fn from_str(text: &str) -> Result<Self, MalformedLabel> {
        let parts = text.split_once('=');
        let parts = parts.filter(|(key, value)| !key.is_empty() && !value.contains('='));
        let (key, value) = parts.ok_or_else(|| MalformedLabel(text.to_owned()))?;
        Ok(Label { key: key.to_owned(), value: value.to_owned() })
    }
}

impl StoreArguments {
    pub async fn execute(self) -> Result<(), CliError> {
        let json = self.cluster.json;
        let admin = self.cluster.admin().await?;
        let id = match self.command {
            StoreCommand::List { all } => return list(&admin, all, json).await,
            StoreCommand::Show { id } => id,
            StoreCommand::Drain { id, wait, cancel } => {
                let how = if cancel { Retirement::Cancel } else { Retirement::Drain };
                admin.decommission_store(id, how, None).await?;
                if wait {
                    drain::wait(&admin, id).await?;
                }
                id
            }
            StoreCommand::Remove { id, force } => {
                let how = if force { Retirement::Force } else { Retirement::Remove };
                admin.decommission_store(id, how, None).await?;
                drain::wait(&admin, id).await?;
                id
            }
            StoreCommand::Replace { id, by } => {
                admin.decommission_store(id, Retirement::Replace, by).await?;
                drain::wait(&admin, id).await?;
                id
            }
            StoreCommand::Label { id, labels, reset } => {
                let label = |label: Label| StoreLabel { key: label.key, value: label.value };
                let labels = labels.into_iter().map(label).collect();
                admin.set_store_labels(id, labels, reset).await?;
                id
            }
            StoreCommand::Limit { id, incoming, outgoing, incoming_mib, outgoing_mib, .. } => {
                // Zero stands for the limit of all others.
                let bytes = |mib: Option<u32>| u64::from(mib.unwrap_or(0)) << 20;
                let limits = CopyLimits {
                    incoming: incoming.unwrap_or(0),
                    outgoing: outgoing.unwrap_or(0),
                    bytes_in: bytes(incoming_mib),
                    bytes_out: bytes(outgoing_mib),
                };
                change_policy(
                    &admin,
                    id,
                    ChangeStore { limits: Some(limits), ..Default::default() },
                )
                .await?
            }
            StoreCommand::Weigh { id, leaders, data } => {
                let (leader_weight, data_weight) = (leaders, data);
                let change = ChangeStore { leader_weight, data_weight, ..Default::default() };
                change_policy(&admin, id, change).await?
            }
            StoreCommand::EvictLeaders { id } => {
                let change = ChangeStore { leads_nothing: Some(true), ..Default::default() };
                change_policy(&admin, id, change).await?
            }
            StoreCommand::AllowLeaders { id } => {
                let change = ChangeStore { leads_nothing: Some(false), ..Default::default() };
                change_policy(&admin, id, change).await?
            }
        };
        let store = StoreView::new(admin.store_state(id).await?, &[]);
        if json { print_json(&store) } else { print(&text(&store)) }
    }
}

/// Has placement treat a store in another way than before.
async fn change_policy(
    admin: &AdminClient,
    id: StoreId,
    change: ChangeStore,
) -> Result<StoreId, CliError> {
    let change = Change::Store(ChangeStore { store_id: id.0, ..change });
    let response = admin.placement().configure_scheduling(Some(change)).await?;
    match response.refusal.is_empty() {
        true => Ok(id),
        false => Err(CliError::Server(response.refusal.into())),
    }
}

async fn list(admin: &AdminClient, all: bool, json: bool) -> Result<(), CliError> {
    let states = admin.placement().store_states().await?;
    let regions = match states.iter().all(|state| state.settings.is_some()) {
        true => Vec::new(),
        // Placement is of an earlier release, and has not counted them.
        false => admin.regions().await?,
    };
    let regions: Vec<_> = regions.into_iter().map(RegionView::from).collect();
    let stores = states.into_iter().map(|state| StoreView::new(state, &regions));
    let stores: Vec<_> = stores.filter(|store| all || !store.is_tombstone()).collect();
    if json { print_json(&stores) } else { print(&store_table(&stores)) }
}

/// One store for people.
fn text(store: &StoreView) -> String {
    let StoreView { id, regions, leaders, .. } = store;
    let mut lines = vec![
        format!("store:     {id}"),
        // A store may say anything of itself.
        format!("address:   {}", Printable(store.address.as_bytes())),
        format!("state:     {}", store.state()),
        format!("replicas:  {regions}, of which {leaders} lead"),
        format!("data:      {} (approximate)", HumanBytes(store.bytes)),
        format!("heartbeat: {}", store.heartbeat()),
        format!("version:   {}", Printable(store.version.as_bytes())),
        format!("commit:    {}", Printable(store.commit.as_deref().unwrap_or("-").as_bytes())),
        format!("labels:    {}", labels_text(&store.labels)),
    ];
    if !store.set_labels.is_empty() {
        lines.push(format!("set:       {}", labels_text(&store.set_labels)));
    }
    let (leaders, data) = (store.leader_weight, store.data_weight);
    if (leaders, data) != (DEFAULT_WEIGHT, DEFAULT_WEIGHT) {
        lines.push(format!("weights:   {leaders} % of the leaders, {data} % of the data"));
    }
    if let Some(limits) = &store.limits {
        lines.push(format!("limits:    {limits}"));
    }
    if let Some(successor) = store.successor {
        lines.push(format!("successor: store {successor}"));
    }
    if let Some(region) = store.stranded_region {
        lines.push(format!("stranded:  region {region}, whose replica can go nowhere"));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use esker_rpc::proto::esker as wire;

    use super::*;

    #[test]
    fn a_label_is_set_or_taken_away() {
        let label = |text: &str| text.parse::<Label>().map(|label| (label.key, label.value));
        let parts = |key: &str, value: &str| Ok((key.to_owned(), value.to_owned()));
        assert_eq!(label("zone=a"), parts("zone", "a"));
        assert_eq!(label("zone="), parts("zone", ""));
        for wrong in ["zone", "=a", "a=b=c", ""] {
            assert_eq!(label(wrong), Err(MalformedLabel(wrong.to_owned())));
        }
    }

    #[test]
    fn one_store_shows_what_is_set_of_it() {
        let label = |key: &str, value: &str| StoreLabel { key: key.into(), value: value.into() };
        let mut state = wire::StoreState { replicas: 3, leaders: 1, ..Default::default() };
        let plain = text(&StoreView::new(state.clone(), &[]));
        for unusual in ["set:", "weights:", "limits:"] {
            assert!(!plain.contains(unusual), "{plain}");
        }
        state.settings = Some(wire::StoreSettings {
            labels: vec![label("zone", "a"), label("rack", "")],
            successor_store_id: 5,
        });
        let limits = CopyLimits { incoming: 2, bytes_out: 20 << 20, ..Default::default() };
        state.policy = Some(wire::StorePolicy {
            leader_weight: 50,
            data_weight: 100,
            limits: Some(limits),
            ..Default::default()
        });
        let output = text(&StoreView::new(state, &[]));
        for line in [
            "replicas:  3, of which 1 lead",
            "set:       zone=a,rack=",
            "weights:   50 % of the leaders, 100 % of the data",
            "limits:    2 incoming replicas, 20 MiB/s outgoing",
            "successor: store 5",
        ] {
            assert!(output.lines().any(|known| known == line), "{line}: {output}");
        }
    }
}
