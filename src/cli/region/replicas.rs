//! Changes of a region's replicas: `add-replica`, `remove-replica`, `move-replica` and `scatter`.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::{Args, ValueEnum};
use esker_client::AdminClient;
use esker_client::admin::Scattered;
use esker_model::{NewReplica, RegionId, ReplicaChanges, ReplicaKind, StoreId};
use esker_rpc::proto::esker as wire;

use super::print_regions;
use crate::cli::error::CliError;
use crate::cli::number::choice;
use crate::cli::output;

/// The command has no timeout of its own. Placement gives each change one that depends on the
/// region's size, and reports when it expires. After a change of placement's leader, only this
/// command resumes the change.
const DEADLINE: Duration = Duration::MAX;

/// What a new replica does in its region.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Role {
    /// Votes, and has all data
    Voter,
    /// Has all data, and no vote
    Learner,
    /// Votes, and has no data
    Witness,
}

impl From<Role> for ReplicaKind {
    fn from(role: Role) -> ReplicaKind {
        match role {
            Role::Voter => ReplicaKind::Voter,
            Role::Learner => ReplicaKind::Learner,
            Role::Witness => ReplicaKind::Witness,
        }
    }
}

/// Adds replicas to a region
///
/// The region keeps the new count: placement replaces a replica that is lost. An existing learner
/// on the store becomes a voter. The command waits until the data is copied. Ctrl-C ends only the
/// wait; `esker operator cancel` cancels the change.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  esker region add-replica 2 --store 4\n  esker region add-replica 2 --store 4 --store 5 --role learner"
)]
pub struct AddArguments {
    /// The region
    #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = super::region)]
    id: RegionId,
    /// The store of the new replica; may be given more than once
    #[arg(long = "store", value_name = "STORE", required = true, allow_negative_numbers = true,
          value_parser = super::store)]
    stores: Vec<StoreId>,
    /// The replica's role
    #[arg(long, value_parser = choice::<Role>(), default_value = "voter")]
    role: Role,
}

/// Removes replicas from a region
///
/// The region keeps the lower count: placement does not replace them. The exception is a replica on
/// a store that is down or draining, which is replaced on another store.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  esker region remove-replica 2 --store 4\n  esker region remove-replica 2 --store 4 --store 5 --force"
)]
pub struct RemoveArguments {
    /// The region
    #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = super::region)]
    id: RegionId,
    /// The store of the replica to remove; may be given more than once
    #[arg(long = "store", value_name = "STORE", required = true, allow_negative_numbers = true,
          value_parser = super::store)]
    stores: Vec<StoreId>,
    /// Allows the removal even if less than a majority of the voters that the rules require would
    /// remain
    #[arg(long)]
    force: bool,
}

/// Moves replicas of a region to other stores
///
/// The new replica catches up first, and then takes over the old one's vote atomically. The
/// leader's replica can move too. Clients notice at most a change of leader.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  esker region move-replica 2 --from 1 --to 4\n  esker region move-replica 2 --from 1 --to 4 --from 3 --to 5"
)]
pub struct MoveArguments {
    /// The region
    #[arg(value_name = "ID", allow_negative_numbers = true, value_parser = super::region)]
    id: RegionId,
    /// The source store; may be given more than once
    #[arg(long, value_name = "STORE", required = true, allow_negative_numbers = true,
          value_parser = super::store)]
    from: Vec<StoreId>,
    /// The target store; as often as --from, and in the same order
    #[arg(long, value_name = "STORE", required = true, allow_negative_numbers = true,
          value_parser = super::store)]
    to: Vec<StoreId>,
}

/// Spreads the replicas and leaders of regions over the stores
///
/// The named regions are scattered as a group, so that each store has about as many of them.
/// Well-placed replicas stay, and no replica moves to a store that fits the rules and labels worse.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  esker region scatter 2 8 10 12\n  esker region scatter --all\n  esker region scatter 2 --reset"
)]
pub struct ScatterArguments {
    /// The regions
    #[arg(value_name = "ID", required = true, allow_negative_numbers = true,
          value_parser = super::region)]
    ids: Vec<RegionId>,
    /// Scatters every region, and prints only how many have moved
    #[arg(long, conflicts_with = "ids")]
    all: bool,
    /// Also resets replica counts that were changed manually
    #[arg(long)]
    reset: bool,
}

/// The outcome of `scatter --all`.
#[derive(Debug, Default, serde::Serialize)]
struct ScatteredView {
    regions: usize,
    moved: Vec<u64>,
    failed: usize,
}

async fn scatter_all(admin: &AdminClient, reset: bool, json: bool) -> Result<(), CliError> {
    /// The most regions that placement plans together.
    const MAX_GROUP_REGIONS: usize = 16_384;
    let ids: Vec<_> = admin.regions().await?.into_iter().map(|found| found.region.id).collect();
    let (mut view, mut first) = (ScatteredView { regions: ids.len(), ..Default::default() }, None);
    for group in ids.chunks(MAX_GROUP_REGIONS) {
        let scattered = watch(admin, group, admin.scatter_regions(group, reset, DEADLINE)).await?;
        view.moved.extend(scattered.moved.iter().map(|region| region.0));
        view.failed += scattered.failures.len();
        first = first.or(scattered.failures.into_iter().next());
    }
    if json {
        output::print_json(&view)?;
    } else {
        output::print(&format!("{} of {} regions have moved", view.moved.len(), view.regions))?;
    }
    first.map_or(Ok(()), |first| Err(CliError::NotScattered { failed: view.failed, first }))
}

impl AddArguments {
    pub async fn execute(self, admin: &AdminClient, json: bool) -> Result<(), CliError> {
        let kind = self.role.into();
        let added = self.stores.into_iter().map(|store| NewReplica { store, kind }).collect();
        change(admin, self.id, ReplicaChanges { added, ..ReplicaChanges::default() }, json).await
    }
}

impl RemoveArguments {
    pub async fn execute(self, admin: &AdminClient, json: bool) -> Result<(), CliError> {
        let (removed, force) = (self.stores, self.force);
        let changes = ReplicaChanges { removed, force, ..ReplicaChanges::default() };
        change(admin, self.id, changes, json).await
    }
}

impl MoveArguments {
    pub async fn execute(self, admin: &AdminClient, json: bool) -> Result<(), CliError> {
        if self.from.len() != self.to.len() {
            return Err(CliError::Unpaired { from: self.from.len(), to: self.to.len() });
        }
        let moves: Vec<_> = self.from.into_iter().zip(self.to).collect();
        let changes = admin.plan_moves(self.id, &moves).await?;
        change(admin, self.id, changes, json).await
    }
}

impl ScatterArguments {
    pub async fn execute(self, admin: &AdminClient, json: bool) -> Result<(), CliError> {
        if self.all {
            return scatter_all(admin, self.reset, json).await;
        }
        let scattering = admin.scatter_regions(&self.ids, self.reset, DEADLINE);
        let Scattered { regions, moved, failures } = watch(admin, &self.ids, scattering).await?;
        print_regions(admin, regions, json).await?;
        let asked = self.ids.iter().collect::<BTreeSet<_>>().len();
        let (moved, failed) = (moved.len(), failures.len());
        let stay = asked.saturating_sub(moved + failed);
        output::note(&format!("regions that have moved: {moved}; that stay as they are: {stay}"));
        match failures.into_iter().next() {
            Some(first) => Err(CliError::NotScattered { failed, first }),
            None => Ok(()),
        }
    }
}

/// Changes a region's replicas, and prints the region when that is done.
async fn change(
    admin: &AdminClient,
    region: RegionId,
    changes: ReplicaChanges,
    json: bool,
) -> Result<(), CliError> {
    let changing = admin.change_replicas(region, &changes, DEADLINE);
    let changed = watch(admin, &[region], changing).await?;
    print_regions(admin, [changed], json).await
}

/// Waits for a change of regions, and meanwhile shows their operators.
async fn watch<T>(admin: &AdminClient, regions: &[RegionId], change: impl Future<Output = T>) -> T {
    let status = async || {
        let response = admin.placement().calls().operators(None, 0).await.ok()?;
        Some(progress(&response.operators, regions))
    };
    output::watch(change, status).await
}

/// The operator of the first of `regions` that has one, and the number of other such regions.
fn progress(operators: &[wire::Operator], regions: &[RegionId]) -> String {
    let is_ours = |operator: &&wire::Operator| regions.contains(&RegionId(operator.region_id));
    let ours: Vec<_> = operators.iter().filter(is_ours).collect();
    let Some(first) = ours.first() else { return "waiting for placement".to_owned() };
    let done = first.steps.iter().filter(|step| step.is_done).count();
    let step = first.steps.get(done).map_or("done", |step| step.what.as_str());
    let others = match ours.len() - 1 {
        0 => String::new(),
        others => format!(", and {others} more"),
    };
    format!(
        "region {}: {step} (after {done} of {} steps){others}",
        first.region_id,
        first.steps.len()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_shows_the_current_step() {
        let step = |what: &str, is_done| wire::OperatorStep { what: what.to_owned(), is_done };
        let operator = |region_id| wire::Operator {
            region_id,
            steps: vec![step("add learner 9 on store 4", true), step("fill 9 on store 4", false)],
            ..Default::default()
        };
        let running = [operator(2), operator(3), operator(5)];
        let shown = |regions: &[u64]| {
            let regions: Vec<_> = regions.iter().copied().map(RegionId).collect();
            progress(&running, &regions)
        };
        assert_eq!(shown(&[3]), "region 3: fill 9 on store 4 (after 1 of 2 steps)");
        assert_eq!(
            shown(&[3, 5, 7]),
            "region 3: fill 9 on store 4 (after 1 of 2 steps), and 1 more"
        );
        assert_eq!(shown(&[7]), "waiting for placement");
    }
}
