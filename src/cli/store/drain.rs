//! The wait for a store's drain, with its progress. It ends when the store is a tombstone, or the
//! drain is cancelled or stays blocked.

use std::time::{Duration, Instant};

use esker_client::AdminClient;
use esker_model::{RegionId, StoreId};
use esker_rpc::proto::{esker as wire, metapb};
use indicatif::HumanBytes;
use tokio::time::sleep;

use super::disconnected::{disconnected, silent_stores};
use crate::cli::error::CliError;
use crate::cli::output::{note, progress};

/// How often the store's state is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long a drain may stay blocked. The cause may be transient, as when another store or
/// placement starts again.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(60);

/// How often a progress line is printed when there is no terminal.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(5);

/// The stage of a drain.
#[derive(Debug, PartialEq, Eq)]
enum Stage {
    /// The store was removed.
    Tombstone,
    /// An operator has cancelled the drain.
    Cancelled,
    /// Its replicas are moving.
    Draining,
    /// The replica of this region can go nowhere.
    Blocked(RegionId),
}

fn stage(state: &wire::StoreState) -> Stage {
    let known = state.store.as_ref().map(|store| store.state);
    match known.and_then(|state| metapb::StoreState::try_from(state).ok()) {
        Some(metapb::StoreState::Tombstone) => Stage::Tombstone,
        Some(metapb::StoreState::Up) => Stage::Cancelled,
        _ if state.stranded_region_id != 0 => Stage::Blocked(RegionId(state.stranded_region_id)),
        _ => Stage::Draining,
    }
}

/// Describes the replicas left on a store or, if there are none, what its removal waits for.
fn left(store: StoreId, state: &wire::StoreState) -> String {
    match (state.replicas, state.liveness()) {
        (0, wire::StoreLiveness::Alive) => format!(
            "store {store}: nothing is left on it; it is removed when it confirms that, or after \
             20 s without a heartbeat"
        ),
        (0, _) => format!(
            "store {store}: nothing is left on it; it is unreachable, and is removed after 10 s \
             without a heartbeat"
        ),
        (1, _) => format!("store {store}: 1 replica is left ({})", HumanBytes(state.bytes)),
        (replicas, _) => {
            format!("store {store}: {replicas} replicas are left ({})", HumanBytes(state.bytes))
        }
    }
}

/// A drain's progress as one line. It names the other stores that do not respond, because a replica
/// waits if it must move to one of them, or needs one for a majority.
fn progress_line(store: StoreId, state: &wire::StoreState, all: &[wire::StoreState]) -> String {
    let mut silent = disconnected(all);
    silent.retain(|other| *other != store.0);
    match silent_stores(&silent).filter(|_| state.replicas > 0) {
        Some(silent) => format!("{}; {silent}", left(store, state)),
        None if state.stranded_region_id != 0 => format!(
            "{}; no other store can take the replica of region {}",
            left(store, state),
            state.stranded_region_id
        ),
        None => left(store, state),
    }
}

/// Waits without a timeout until a store is a tombstone. It draws the progress on a terminal, and
/// otherwise prints a line every few seconds.
pub async fn wait(admin: &AdminClient, store: StoreId) -> Result<(), CliError> {
    let bar = progress();
    let mut noted = Instant::now();
    // When the drain was last seen unblocked.
    let mut last_unblocked = Instant::now();
    let ended = loop {
        let blocker = match admin.placement().calls().store_states().await {
            Err(error) => Some(CliError::from(error)),
            Ok(all) => {
                let is_target = |state: &&wire::StoreState| {
                    state.store.as_ref().is_some_and(|known| known.id == store.0)
                };
                // A store that is no longer listed is a tombstone that was pruned.
                let Some(state) = all.iter().find(is_target) else { break Ok(()) };
                let line = progress_line(store, state, &all);
                if bar.is_hidden() && noted.elapsed() >= PROGRESS_LINE_INTERVAL {
                    note(&line);
                    noted = Instant::now();
                }
                bar.set_message(line);
                match stage(state) {
                    Stage::Tombstone => break Ok(()),
                    Stage::Cancelled => break Err(CliError::DrainCancelled(store)),
                    Stage::Blocked(region) => Some(CliError::DrainBlocked { store, region }),
                    Stage::Draining => None,
                }
            }
        };
        match blocker {
            None => last_unblocked = Instant::now(),
            Some(blocker) if last_unblocked.elapsed() >= BLOCKED_TIMEOUT => break Err(blocker),
            Some(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    };
    bar.finish_and_clear();
    ended
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drain_progress_shows_remaining_replicas_then_the_final_wait() {
        use wire::StoreLiveness::{Alive, Disconnected};
        for (replicas, liveness, expected) in [
            (7, Alive, "store 4: 7 replicas are left (2.00 KiB)"),
            (0, Alive, "it is removed when it confirms that, or after 20 s without a heartbeat"),
            (0, Disconnected, "it is unreachable, and is removed after 10 s without a heartbeat"),
        ] {
            let liveness = liveness.into();
            let state = wire::StoreState { replicas, liveness, bytes: 2_048, ..Default::default() };
            let line = left(StoreId(4), &state);
            assert!(line.ends_with(expected), "{line}");
        }
    }

    #[test]
    fn drain_progress_names_other_disconnected_stores() {
        use metapb::StoreState::{Offline, Tombstone, Up};
        use wire::StoreLiveness::{Alive, Disconnected};
        let known =
            |id, state: metapb::StoreState, liveness: wire::StoreLiveness| wire::StoreState {
                store: Some(metapb::Store { id, state: state.into(), ..Default::default() }),
                liveness: liveness.into(),
                replicas: 7,
                ..Default::default()
            };
        let mut all = vec![
            known(4, Offline, Disconnected),
            known(5, Up, Alive),
            known(6, Tombstone, Disconnected),
        ];
        assert_eq!(
            progress_line(StoreId(5), &all[1], &all[1..]),
            "store 5: 7 replicas are left (0 B)"
        );
        all[0].stranded_region_id = 2;
        assert_eq!(
            progress_line(StoreId(4), &all[0], &all),
            "store 4: 7 replicas are left (0 B); no other store can take the replica of region 2"
        );
        all.push(known(7, Up, Disconnected));
        assert_eq!(
            progress_line(StoreId(4), &all[0], &all),
            "store 4: 7 replicas are left (0 B); store 7 does not respond, and replicas that need it \
             wait: start it, or another store"
        );
    }

    #[test]
    fn the_drain_stage_follows_the_store_state() {
        use metapb::StoreState::{Offline, Tombstone, Up};
        for (state, stranded_region_id, expected) in [
            (Offline, 0, Stage::Draining),
            (Offline, 7, Stage::Blocked(RegionId(7))),
            (Tombstone, 7, Stage::Tombstone),
            (Up, 0, Stage::Cancelled),
        ] {
            let store = metapb::Store { state: state.into(), ..Default::default() };
            let known =
                wire::StoreState { store: Some(store), stranded_region_id, ..Default::default() };
            assert_eq!(stage(&known), expected);
        }
    }
}
