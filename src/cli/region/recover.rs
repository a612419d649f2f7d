//! `esker region recover`: unsafe recovery of regions that have permanently lost their quorum.

use clap::Args;
use esker_client::admin::{LostMajority, Recovered, UnsafeRecoveryPlan};
use esker_client::{AdminClient, ClientError};
use esker_model::{KeyRange, StoreId};
use esker_rpc::convert::end_key;
use serde::Serialize;

use crate::cli::error::CliError;
use crate::cli::key::Text;
use crate::cli::output::{Align, note, print, print_json, table};

/// Recovers regions that have permanently lost their quorum (unsafe recovery)
///
/// This is a dry run unless --yes is given. It lists the replicas on every surviving store. Each
/// region without a quorum continues from the replica with the most complete log. Writes that only
/// the lost replicas had are lost. If placement is unavailable too, begin with
/// `esker placement recover`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  esker region recover --lost-stores 2,3\n  esker region recover --lost-stores 2,3 --yes"
)]
pub struct RecoverArguments {
    /// The permanently lost stores, as `esker store list` shows them
    #[arg(long, value_name = "STORE,...", value_delimiter = ',', allow_negative_numbers = true,
          value_parser = super::store)]
    lost_stores: Vec<StoreId>,
    /// Performs the recovery; the lost stores are removed from the cluster and can never rejoin
    #[arg(long)]
    yes: bool,
    /// Also creates empty regions for key ranges with no surviving replica
    #[arg(long)]
    create_empty: bool,
}

/// The result of a recovery, or its plan in a dry run.
#[derive(Debug, Serialize)]
struct Recovery {
    done: bool,
    regions: Vec<RecoveredRegion>,
    /// The key ranges without a surviving replica.
    lost_keys: Vec<LostRange>,
}

/// A region, and the replica from which it continues.
#[derive(Debug, Serialize)]
struct RecoveredRegion {
    id: u64,
    start_key: Text,
    end_key: Text,
    store: u64,
    last_term: u64,
    last_index: u64,
    applied_index: u64,
    survivors: Vec<u64>,
    /// Stores whose witnesses are removed with their logs, which no survivor can use.
    removed_witnesses: Vec<u64>,
}

#[derive(Debug, Serialize)]
struct LostRange {
    start_key: Text,
    end_key: Text,
    /// The empty region that was created for this range.
    region: Option<u64>,
}

impl RecoverArguments {
    pub async fn execute(self, admin: &AdminClient, json: bool) -> Result<(), CliError> {
        let found = admin
            .plan_unsafe_recovery(&self.lost_stores)
            .await
            .map_err(|error| unreachable_store(error, &self.lost_stores))?;
        let is_whole = found.regions.is_empty() && found.keys.is_empty();
        let recovery = if self.yes && !is_whole {
            self.recover(admin, found).await?
        } else {
            if self.yes {
                self.remove_unknown_stores(admin).await?;
            }
            Recovery::new(false, &found.regions, &found.keys)
        };
        if json {
            print_json(&recovery)?;
        } else {
            print(&recovery.text())?;
        }
        note(&recovery.advice());
        Ok(())
    }

    /// Removes the lost stores that placement has no record of. Until then it does not replace
    /// their replicas.
    async fn remove_unknown_stores(&self, admin: &AdminClient) -> Result<(), CliError> {
        let known = admin.placement().calls().get_stores(false).await?;
        let mut unknown = self.lost_stores.clone();
        unknown.retain(|id| known.iter().all(|store| store.id != id.0));
        if !unknown.is_empty() {
            admin.remove_failed_stores(&unknown).await?;
            note("The lost stores that placement did not know were removed.");
        }
        Ok(())
    }

    async fn recover(
        &self,
        admin: &AdminClient,
        before: UnsafeRecoveryPlan,
    ) -> Result<Recovery, CliError> {
        let recovered = admin.recover_regions(&self.lost_stores, &before).await;
        let Recovered { regions, left, refusal } =
            recovered.map_err(|error| unreachable_store(error, &self.lost_stores))?;
        if !left.regions.is_empty() {
            let regions = left.regions.len();
            return Err(CliError::NotRecovered { regions, reason: refusal });
        }
        let mut recovery = Recovery::new(true, &regions, &left.keys);
        if self.create_empty {
            let mut witnessed = left.witnessed;
            witnessed.retain(|region| before.witnessed.contains(region));
            admin.remove_witnesses(&witnessed, &left.stores).await?;
            for (keys, shown) in left.keys.iter().zip(&mut recovery.lost_keys) {
                // A range counts as lost only if two surveys agree, because its keys may be moving
                // between stores.
                if before.keys.contains(keys) {
                    shown.region = Some(admin.create_region(keys, &left.stores).await?.0);
                }
            }
        }
        Ok(recovery)
    }
}

/// The error for a store that does not respond. Every store must either respond or be named as
/// lost.
fn unreachable_store(error: ClientError, lost: &[StoreId]) -> CliError {
    match error {
        ClientError::StoreUnreachable { .. } => CliError::StoreUnreachable { error },
        ClientError::NoStore { store } if !lost.contains(&store) => {
            CliError::StoreUnreachable { error }
        }
        error => error.into(),
    }
}

impl Recovery {
    fn new(done: bool, regions: &[LostMajority], keys: &[KeyRange]) -> Self {
        let region = |lost: &LostMajority| RecoveredRegion {
            id: lost.region.id.0,
            start_key: Text(lost.region.range.start().clone()),
            end_key: Text(end_key(&lost.region.range)),
            store: lost.store.0,
            last_term: lost.last_term.0,
            last_index: lost.last_index.0,
            applied_index: lost.applied.0,
            survivors: lost.survivors.iter().map(|store| store.0).collect(),
            removed_witnesses: lost.useless_witnesses.iter().map(|store| store.0).collect(),
        };
        let keys = keys.iter().map(|keys| LostRange {
            start_key: Text(keys.start().clone()),
            end_key: Text(end_key(keys)),
            region: None,
        });
        Recovery { done, regions: regions.iter().map(region).collect(), lost_keys: keys.collect() }
    }

    /// The human-readable text.
    fn text(&self) -> String {
        let headers = [
            ("REGION", Align::Right),
            ("START", Align::Left),
            ("END", Align::Left),
            ("STORE", Align::Right),
            ("TERM", Align::Right),
            ("LAST", Align::Right),
            ("APPLIED", Align::Right),
            ("SURVIVORS", Align::Left),
        ];
        let rows = self.regions.iter().map(|lost| {
            let survivors: Vec<_> = lost.survivors.iter().map(ToString::to_string).collect();
            vec![
                lost.id.to_string(),
                lost.start_key.region_bound(),
                lost.end_key.region_bound(),
                lost.store.to_string(),
                lost.last_term.to_string(),
                lost.last_index.to_string(),
                lost.applied_index.to_string(),
                survivors.join(", "),
            ]
        });
        let mut text = table(&headers, rows);
        for lost in &self.regions {
            for store in &lost.removed_witnesses {
                text += &format!(
                    "\nregion {}: the witness on store {store} may have later writes, which no other replica can \
                     take. It is removed, and THESE WRITES ARE LOST",
                    lost.id
                );
            }
        }
        for keys in &self.lost_keys {
            let (start, end) = (keys.start_key.region_bound(), keys.end_key.region_bound());
            text += &format!("\nno replica is left of [{start}, {end})");
            if let Some(region) = keys.region {
                text += &format!(": region {region} is new and empty");
            }
        }
        text
    }

    /// What the user should know of the result, and do next.
    fn advice(&self) -> String {
        let regions = self.regions.len();
        if regions == 0 && self.lost_keys.is_empty() {
            return "No region has lost its majority: there is nothing to recover. The replicas of \
                    a store that stays down are replaced without help."
                .to_owned();
        }
        let mut advice = Vec::new();
        if regions > 0 {
            advice.push(format!(
                "Regions that lost the majority of their replicas: {regions}. WRITES MAY BE LOST, \
                 also acknowledged ones: those that no survivor has."
            ));
        }
        if self.lost_keys.iter().any(|keys| keys.region.is_none()) {
            advice.push(
                "ALL DATA IS LOST of the keys without a replica. Add --create-empty to get empty \
                 regions for them."
                    .to_owned(),
            );
        }
        advice.push(if self.done {
            "The lost stores were removed: never start them again, and delete their \
                     directories. New replicas are made while there are stores for them: watch \
                     `esker region list`."
                .to_owned()
        } else {
            "Nothing was changed. If a lost store can be brought back, do that instead. If \
                 none can, make sure that they never start again, and add --yes."
                .to_owned()
        });
        advice.join("\n")
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use esker_model::{Epoch, LogIndex, Peer, PeerId, Region, RegionId, Term};

    use super::*;

    #[test]
    fn a_dry_run_shows_recovery_sources_and_lost_ranges() {
        let range = |start: &'static str, end: &'static str| {
            KeyRange::new(Bytes::from(start), Some(Bytes::from(end))).expect("a range")
        };
        let peers = [1, 2, 3].map(|store| Peer::voter(PeerId(store + 10), StoreId(store)));
        let lost = LostMajority {
            region: Region {
                id: RegionId(7),
                range: range("a", "m"),
                epoch: Epoch::FIRST,
                peers: peers.to_vec(),
            },
            store: StoreId(1),
            useless_witnesses: Vec::new(),
            last_term: Term(6),
            last_index: LogIndex(90),
            applied: LogIndex(88),
            survivors: vec![StoreId(1)],
        };
        let recovery = Recovery::new(false, &[lost], &[range("m", "p")]);
        let text = recovery.text();
        let lines: Vec<_> = text.lines().collect();
        let row: Vec<_> = lines[1].split_whitespace().collect();
        assert_eq!(row, ["7", "a", "m", "1", "6", "90", "88", "1"]);
        assert_eq!(lines[2], "no replica is left of [m, p)");
        let advice = recovery.advice();
        for part in ["WRITES MAY BE LOST", "ALL DATA IS LOST", "Nothing was changed", "--yes"] {
            assert!(advice.contains(part), "{advice}");
        }
        let json = serde_json::to_value(&recovery).expect("plain data");
        assert_eq!(json["regions"][0]["last_index"], 90);
        assert_eq!(json["lost_keys"][0]["region"], serde_json::Value::Null);
    }

    #[test]
    fn where_nothing_is_lost_nothing_is_done() {
        let advice = Recovery::new(false, &[], &[]).advice();
        assert!(advice.contains("nothing to recover"), "{advice}");
    }
}
