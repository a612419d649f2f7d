//! Keeps a restarted node from being ready until its replicas have caught up.
//!
//! A rolling update, or a drain of Kubernetes nodes, stops the next node as soon as this one is ready.
//! A region whose replica here still lags would then have no majority that can commit. The node
//! serves meanwhile, and once it has caught up, a replica that falls behind does not make it unready.

use std::time::Duration;

use esker_client::PlacementClient;
use esker_model::StoreId;
use esker_rpc::proto::esker::StoreState;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::health::Health;

/// How often placement is asked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Marks the store as catching up, and returns the task that removes the mark. Leaders report their
/// regions to placement every `report_interval`.
pub(super) async fn begin(
    health: &Health,
    placement: &PlacementClient,
    store: StoreId,
    report_interval: Duration,
) -> JoinHandle<()> {
    health.set_catching_up(true).await;
    let (health, placement) = (health.clone(), placement.clone());
    // Before this time, placement may have only reports from before the store went down.
    let reported_at = Instant::now() + report_interval + POLL_INTERVAL;
    tokio::spawn(metrics::scoped(async move {
        loop {
            let are_reports_fresh = Instant::now() >= reported_at;
            let stores = placement.calls().store_states().await;
            if stores.is_ok_and(|stores| has_caught_up(&stores, store, are_reports_fresh)) {
                return health.set_catching_up(false).await;
            }
            sleep(POLL_INTERVAL).await;
        }
    }))
}

fn has_caught_up(stores: &[StoreState], store: StoreId, are_reports_fresh: bool) -> bool {
    let is_own = |state: &StoreState| state.store.as_ref().is_some_and(|it| it.id == store.0);
    let is_behind = stores.iter().any(|state| is_own(state) && state.pending_replicas > 0);
    // The only store of a cluster has nobody to catch up with.
    stores.iter().all(is_own) || are_reports_fresh && !is_behind
}

#[cfg(test)]
mod tests {
    use esker_rpc::proto::metapb::Store;

    use super::*;

    #[test]
    fn a_store_has_caught_up_when_fresh_reports_show_none_of_its_replicas_pending() {
        let state = |id, pending_replicas| StoreState {
            store: Some(Store { id, ..Default::default() }),
            pending_replicas,
            ..Default::default()
        };
        let stores = [state(1, 0), state(2, 3)];
        assert!(has_caught_up(&stores, StoreId(1), true));
        assert!(!has_caught_up(&stores, StoreId(1), false));
        assert!(!has_caught_up(&stores, StoreId(2), true));
        assert!(has_caught_up(&stores[..1], StoreId(1), false));
    }
}
