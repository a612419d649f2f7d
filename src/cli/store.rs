//! `esker store`: the stores' states, labels, limits and weights, and their decommissioning.

pub mod disconnected;
mod drain;

use std::str::FromStr;

use clap::{ArgGroup, Args, Subcommand};
use esker_client::AdminClient;
use esker_common::setting::Unit;
use esker_common::text::Printable;
use esker_model::StoreId;
use esker_model::labels::parse_label;
use esker_rpc::proto::esker::scheduling_request::Change;
use esker_rpc::proto::esker::{ChangeStore, CopyLimits, Retirement};
use esker_rpc::proto::metapb::StoreLabel;
use indicatif::HumanBytes;

use super::cluster::ClusterArguments;
use super::error::CliError;
use super::number::{amount, whole};
use super::output::{print, print_json};
use super::region::store;
use super::view::{DEFAULT_WEIGHT, StoreView, labels_text, store_table};

/// The weights that a store can have, in hundredths.
const MIN_WEIGHT: u32 = 0;
const MAX_WEIGHT: u32 = 10_000;
/// The most concurrent replica copies to or from a store, and the highest rate in MiB/s.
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
    /// STATE is `up`, `disconnected` after 20 seconds without a heartbeat, and `down` after 30
    /// minutes, when the store's replicas are replaced. It is `offline` while the store drains, and
    /// `tombstone` once it is removed. A store marked `disk full` accepts deletes but no new data.
    /// HEARTBEAT is the age of the last heartbeat, by placement's clock. `none for 5 s` means that
    /// placement's current leader has received none.
    #[command(after_help = "Examples:\n  esker store list --json\n  esker store list --all")]
    List {
        /// Includes tombstones, the stores that were removed
        #[arg(long)]
        all: bool,
    },
    /// Shows one store and its settings
    #[command(after_help = "Example:\n  esker store show 4")]
    Show {
        /// The store
        #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = store)]
        id: StoreId,
    },
    /// Drains a store, and then removes it from the cluster
    ///
    /// The store serves while its replicas move to other stores, and clients see no errors. Once
    /// empty, it becomes a tombstone and its address is free. Its process then exits, unless it
    /// runs a placement member. The command returns immediately and the drain continues;
    /// `esker store show` shows its progress.
    #[command(
        after_help = "Examples:\n  esker store drain 4 --wait\n  esker store drain 4 --cancel"
    )]
    Drain {
        /// The store
        #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = store)]
        id: StoreId,
        /// Waits until the store is a tombstone
        #[arg(long)]
        wait: bool,
        /// Cancels the drain. Running moves complete, and rebalancing fills the store again
        #[arg(long, conflicts_with = "wait")]
        cancel: bool,
    },
    /// Removes a store from the cluster, even if it is unreachable
    ///
    /// Its replicas move to other stores first, or are rebuilt from other replicas if the store is
    /// unreachable. The command waits for that. Ctrl-C ends only the wait;
    /// `esker store drain ID --cancel` cancels the removal.
    #[command(after_help = "Examples:\n  esker store remove 4\n  esker store remove 4 --force")]
    Remove {
        /// The store
        #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = store)]
        id: StoreId,
        /// Removes the store immediately because its disk is lost; it can never rejoin. Refused
        /// while the store is reachable, or if a region would lose its quorum
        #[arg(long)]
        force: bool,
    },
    /// Moves all replicas from a store to a new one, and removes the old store
    ///
    /// The new store must be running. It gets the old store's replicas where its labels fit them,
    /// and clients see no errors.
    #[command(after_help = "Examples:\n  esker store replace 4\n  esker store replace 4 --by 17")]
    Replace {
        /// The store to remove
        #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = store)]
        id: StoreId,
        /// The replacement [default: the only one that is empty]
        #[arg(long, value_name = "STORE", allow_negative_numbers = true, value_parser = store)]
        by: Option<StoreId>,
    },
    /// Sets a store's labels, such as its location
    ///
    /// They override the labels that the store is started with, also after a restart. An empty
    /// value, as in `zone=`, removes the label.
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
        /// Discards earlier overrides, so that the store's start-up labels apply again
        #[arg(long)]
        reset: bool,
    },
    /// Throttles the copying of replicas to and from a store
    ///
    /// Omitted limits take the cluster's defaults: see `esker config show`.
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
        /// The average rate of copying to the store, in MiB/s
        #[arg(long, value_name = "MIB", allow_negative_numbers = true, value_parser = amount(Unit::Mib, 1, MAX_COPY_MIB_PER_SECOND))]
        incoming_mib: Option<u32>,
        /// The average rate of copying from the store, in MiB/s
        #[arg(long, value_name = "MIB", allow_negative_numbers = true, value_parser = amount(Unit::Mib, 1, MAX_COPY_MIB_PER_SECOND))]
        outgoing_mib: Option<u32>,
        /// Restores the cluster's default limits
        #[arg(long, conflicts_with_all = ["incoming", "outgoing", "incoming_mib", "outgoing_mib"])]
        reset: bool,
    },
    /// Sets a store's leader weight and data weight
    ///
    /// A store with a larger disk gets more data automatically.
    #[command(
        after_help = "Example:\n  esker store weigh 4 --leaders 50 --data 200",
        group = any_of(["leaders", "data"])
    )]
    Weigh {
        /// The store
        #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = store)]
        id: StoreId,
        /// Its share of leaders, in percent of a default store's
        #[arg(long, value_name = "PERCENT", allow_negative_numbers = true,
              value_parser = amount(Unit::Percent, MIN_WEIGHT, MAX_WEIGHT))]
        leaders: Option<u32>,
        /// Its share of data, in percent of a default store's with a disk of the same size
        #[arg(long, value_name = "PERCENT", allow_negative_numbers = true,
              value_parser = amount(Unit::Percent, MIN_WEIGHT, MAX_WEIGHT))]
        data: Option<u32>,
    },
    /// Evicts all leaders from a store, until `allow-leaders` is run
    ///
    /// The store keeps its replicas. `esker store show` shows how many regions it still leads. No
    /// leader moves while the scheduler `evict-leader` is paused. A leader that
    /// `esker region transfer-leader` moves there is evicted again.
    #[command(after_help = "Example:\n  esker store evict-leaders 4")]
    EvictLeaders {
        /// The store
        #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = store)]
        id: StoreId,
    },
    /// Lets a store have leaders again, even one that was found to be slow
    #[command(after_help = "Example:\n  esker store allow-leaders 4")]
    AllowLeaders {
        /// The store
        #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = store)]
        id: StoreId,
    },
}

/// A group of options of which a command needs at least one.
fn any_of<const N: usize>(options: [&'static str; N]) -> ArgGroup {
    ArgGroup::new("any").args(options).required(true).multiple(true)
}

/// A label to set. An empty value removes it.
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
        let (key, value) = parse_label(text).ok_or_else(|| MalformedLabel(text.to_owned()))?;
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
                // Zero means that the cluster-wide limit applies.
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
        let store = StoreView::new(admin.store_state(id).await?);
        if json { print_json(&store) } else { print(&text(&store)) }
    }
}

/// Changes placement's policy for a store: its weights, its limits or whether it may lead.
async fn change_policy(
    admin: &AdminClient,
    id: StoreId,
    change: ChangeStore,
) -> Result<StoreId, CliError> {
    let change = Change::Store(ChangeStore { store_id: id.0, ..change });
    let response = admin.placement().calls().configure_scheduling(Some(change)).await?;
    if response.refusal.is_empty() {
        Ok(id)
    } else {
        Err(CliError::Server(response.refusal.into()))
    }
}

async fn list(admin: &AdminClient, all: bool, json: bool) -> Result<(), CliError> {
    let states = admin.placement().calls().store_states().await?;
    let stores = states.into_iter().map(StoreView::new);
    let stores: Vec<_> = stores.filter(|store| all || !store.is_tombstone()).collect();
    if json { print_json(&stores) } else { print(&store_table(&stores)) }
}

/// The human-readable form of one store.
fn text(store: &StoreView) -> String {
    let StoreView { id, regions, leaders, .. } = store;
    let mut lines = vec![
        format!("store:     {id}"),
        // A store reports its own address, which may be any text, so it is escaped.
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
        let plain = text(&StoreView::new(state.clone()));
        for unusual in ["set:", "weights:", "limits:"] {
            assert!(!plain.contains(unusual), "{plain}");
        }
        state.settings = Some(wire::StoreSettings {
            labels: vec![label("zone", "a"), label("rack", "")],
            successor_store_id: 5,
            is_pruned: false,
        });
        let limits = CopyLimits { incoming: 2, bytes_out: 20 << 20, ..Default::default() };
        state.policy = Some(wire::StorePolicy {
            leader_weight: 50,
            data_weight: 100,
            limits: Some(limits),
            ..Default::default()
        });
        let output = text(&StoreView::new(state));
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
