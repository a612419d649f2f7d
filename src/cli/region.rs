//! `esker region`: the regions that cover the key space, and changes that an operator makes to
//! them.

mod check;
mod detail;
mod map_check;
mod recover;
mod replicas;

use std::time::Duration;

use clap::{Args, Subcommand};
use esker_client::admin::SplitAt;
use esker_client::{AdminClient, ClientError, ErrorKind, KvClient, RegionInfo};
use esker_model::{Region, RegionId, StoreId, memcomparable};
use tokio::time::{sleep, timeout};

use self::check::CheckView;
use super::cluster::ClusterArguments;
use super::error::CliError;
use super::key::Text;
use super::number::whole;
use super::output::{print, print_json};
use super::view::{RegionView, region_table};

/// The most parts of one split. Each needs ids for a region and its peers from placement.
const MAX_PARTS: u32 = 128;

/// How long a transfer of leadership may take: a few election timeouts.
const TRANSFER_DEADLINE: Duration = Duration::from_secs(10);

/// How long a merge may take: a little longer than placement's own timeout. The region's data may
/// have to be copied first.
const MERGE_DEADLINE: Duration = Duration::from_secs(11 * 60);

/// How long a split waits until the new regions have leaders, and how often it looks.
const SPLIT_LEADER_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The timeout for asking the stores whether the keys around a given key are raw or transactional.
const KEY_CHECK_DEADLINE: Duration = Duration::from_secs(2);

/// Shows and changes regions, the ranges of keys that are replicated together
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  esker region list")]
pub struct RegionArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(subcommand)]
    command: RegionCommand,
}

#[derive(Debug, Subcommand)]
enum RegionCommand {
    /// Lists all regions in the order of their keys
    ///
    /// A bound marked `(txn)` is a transactional key, in the form that `key` and `split` take with
    /// --txn.
    ///
    /// Warnings on standard error name key ranges without a known region, regions without a leader,
    /// and regions whose reported ranges overlap.
    #[command(after_help = "Example:\n  esker region list --json")]
    List,
    /// Shows one region and the progress of each of its replicas
    #[command(after_help = "Example:\n  esker region show 2")]
    Show {
        /// The region
        #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = region)]
        id: RegionId,
    },
    /// Shows the region that covers a key
    #[command(
        after_help = "Examples:\n  esker region key 'user42\\x00'\n  esker region key --txn balance/alice"
    )]
    Key {
        /// The key, with \xNN for bytes that cannot be typed
        #[arg(value_name = "KEY", allow_hyphen_values = true)]
        key: Text,
        /// The key is transactional; such keys are stored in another encoding
        #[arg(long)]
        txn: bool,
    },
    /// Runs a consistency check on a region's replicas
    ///
    /// Each replica computes a checksum of its data at the same log index, at a limited rate. A
    /// replica that differs from the majority is corrupt: it stops serving and is replaced. Stores
    /// also check all their regions once a week.
    #[command(after_help = "Example:\n  esker region check 2")]
    Check {
        /// The region
        #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = region)]
        id: RegionId,
    },
    /// Splits a region, at the keys given or into parts of about equal size
    ///
    /// The last part keeps the id of the region, and the others get new ones.
    #[command(
        after_help = "Examples:\n  esker region split 2 --key g --key p\n  esker region split 2 --parts 4\n  esker region split 2 --txn --key balance/m"
    )]
    Split {
        /// The region
        #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = region)]
        id: RegionId,
        /// Where a new region starts; may be given more than once
        #[arg(long = "key", value_name = "KEY", allow_hyphen_values = true)]
        keys: Vec<Text>,
        /// The keys are transactional; such keys are stored in another encoding
        #[arg(long, requires = "keys")]
        txn: bool,
        /// The number of resulting regions, from 2 to 128 [default: 2]
        #[arg(long, value_name = "N", conflicts_with = "keys", allow_negative_numbers = true,
              value_parser = whole(2, MAX_PARTS))]
        parts: Option<u32>,
    },
    /// Merges a region into a neighbour, which takes over its keys
    ///
    /// If the two are on different stores, the source region's replicas are moved first, which
    /// copies their data.
    #[command(after_help = "Example:\n  esker region merge 4 2")]
    Merge {
        /// The source region, which disappears
        #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = region)]
        id: RegionId,
        /// The neighbour that takes over its keys
        #[arg(value_name = "INTO", allow_negative_numbers = true, value_parser = region)]
        into: RegionId,
    },
    /// Transfers a region's leadership to the replica on another store
    #[command(after_help = "Example:\n  esker region transfer-leader 2 --to 3")]
    TransferLeader {
        /// The region
        #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = region)]
        id: RegionId,
        /// The store of the new leader
        #[arg(long, value_name = "STORE", allow_negative_numbers = true, value_parser = store)]
        to: StoreId,
    },
    AddReplica(replicas::AddArguments),
    RemoveReplica(replicas::RemoveArguments),
    MoveReplica(replicas::MoveArguments),
    Scatter(replicas::ScatterArguments),
    Recover(recover::RecoverArguments),
}

/// The id of a region, as a user types it.
pub(super) fn region(typed: &str) -> Result<RegionId, String> {
    id(typed).map(RegionId)
}

/// The id of a store, as a user types it.
pub(super) fn store(typed: &str) -> Result<StoreId, String> {
    id(typed).map(StoreId)
}

/// The id of a region or a store.
fn id(typed: &str) -> Result<u64, String> {
    esker_common::setting::parse_number(typed).ok_or_else(|| {
        "an id is a number, as `esker region list` and `esker store list` show them".to_owned()
    })
}

impl RegionArguments {
    pub async fn execute(self) -> Result<(), CliError> {
        let json = self.cluster.json;
        let admin = self.cluster.admin().await?;
        match self.command {
            RegionCommand::List => {
                let regions = admin.regions().await?;
                print_regions(&admin, regions, json).await?;
                map_check::warn_of_map_problems(&admin).await;
                Ok(())
            }
            RegionCommand::Key { key, txn } => {
                if !txn {
                    let named = key.0.clone();
                    check_key_kind(&admin, |kv| async move { kv.region_by_key(named).await })
                        .await?;
                }
                let key = stored(key, txn);
                print_regions(&admin, [region_of(&admin, key).await?], json).await
            }
            RegionCommand::Show { id } => {
                let detail = detail::detail(&admin, admin.region(id).await?).await;
                if json { print_json(&detail) } else { print(&detail.text()) }
            }
            RegionCommand::Check { id } => {
                let check = CheckView::new(id, admin.check_region(id).await?);
                if json {
                    print_json(&check)?
                } else {
                    print(&check.text())?
                }
                check.verdict()
            }
            RegionCommand::Split { id, keys, txn, parts } => {
                let keys = keys.into_iter().map(|key| stored(key, txn)).collect();
                let parts = split(&admin, id, keys, parts.unwrap_or(2)).await?;
                print_regions(&admin, parts, json).await
            }
            RegionCommand::Merge { id, into } => {
                let merged = admin.merge_region(id, into, MERGE_DEADLINE).await?;
                print_regions(&admin, [merged], json).await
            }
            RegionCommand::TransferLeader { id, to } => {
                admin.transfer_leader(id, to, TRANSFER_DEADLINE).await?;
                print_regions(&admin, [admin.region(id).await?], json).await
            }
            RegionCommand::AddReplica(arguments) => arguments.execute(&admin, json).await,
            RegionCommand::RemoveReplica(arguments) => arguments.execute(&admin, json).await,
            RegionCommand::MoveReplica(arguments) => arguments.execute(&admin, json).await,
            RegionCommand::Scatter(arguments) => arguments.execute(&admin, json).await,
            RegionCommand::Recover(arguments) => arguments.execute(&admin, json).await,
        }
    }
}

/// A key in its stored form, in which it is compared with the bounds of regions.
fn stored(key: Text, txn: bool) -> Text {
    if txn { Text(memcomparable::encode(&key.0)) } else { key }
}

/// Prints regions, with the numbers of replicas that an operator has chosen for them.
async fn print_regions(
    admin: &AdminClient,
    regions: impl IntoIterator<Item = impl Into<RegionView>>,
    json: bool,
) -> Result<(), CliError> {
    let mut regions: Vec<RegionView> = regions.into_iter().map(Into::into).collect();
    // A certificate may have the right to list regions, but not to read the rules.
    if let Ok(known) = admin.placement().calls().rules(false).await {
        regions.iter_mut().for_each(|region| region.note_chosen(&known.chosen));
    }
    if json { print_json(&regions) } else { print(&region_table(&regions)) }
}

async fn split(
    admin: &AdminClient,
    id: RegionId,
    mut keys: Vec<Text>,
    parts: u32,
) -> Result<Vec<RegionView>, CliError> {
    keys.sort_by(|a, b| a.0.cmp(&b.0));
    keys.dedup();
    let at = if keys.is_empty() {
        SplitAt::Parts(parts)
    } else {
        SplitAt::Keys(keys.into_iter().map(|key| key.0).collect())
    };
    let parts = admin.split_region(id, &at).await?;
    let views = parts.into_iter().map(|part| with_leader(admin, part));
    Ok(futures_util::future::join_all(views).await)
}

/// The view of a region that a split has just created, once placement knows its leader. The leader
/// does not know the other replicas' progress yet, so they are not shown as pending.
async fn with_leader(admin: &AdminClient, part: Region) -> RegionView {
    let found = async {
        loop {
            match admin.region(part.id).await {
                Ok(found) if found.leader.is_some() => {
                    return RegionView { pending: Vec::new(), ..RegionView::from(found) };
                }
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    };
    let found = timeout(SPLIT_LEADER_TIMEOUT, found).await;
    found.unwrap_or_else(|_| RegionView::new(part, None))
}

/// Runs a check that a key named without `--txn` does not lie among transactional keys.
pub(super) async fn check_key_kind<T, F: Future<Output = Result<T, ClientError>>>(
    admin: &AdminClient,
    check: impl FnOnce(KvClient) -> F,
) -> Result<(), CliError> {
    let client = KvClient::new(admin.placement().clone(), []).with_deadline(KEY_CHECK_DEADLINE);
    match check(client).await {
        Err(error) if error.kind() == ErrorKind::InvalidInput => {
            Err(CliError::Usage(format!("{error}, with --txn")))
        }
        // Other errors are ignored, because the commands must also work for callers who may not
        // read keys, and on regions without a leader.
        _ => Ok(()),
    }
}

/// The region that covers a key.
async fn region_of(admin: &AdminClient, key: Text) -> Result<RegionInfo, CliError> {
    let found = admin.placement().calls().region_by_key(key.0.clone()).await?;
    found.ok_or(CliError::NoRegionFor(key))
}
