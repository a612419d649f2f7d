//! Tests of the admission of campaigns, when all regions need a leader at once.

use std::collections::BTreeSet;
use std::time::Duration;

use esker_model::{RegionId, StoreId};
use esker_raftstore::StoreConfig;
use esker_raftstore::config::{INITIAL_CAMPAIGN_WINDOW, MAX_MINORITY_CAMPAIGNS};
use esker_raftstore::envelope::Content;

use super::cluster::{Cluster, TICK, config};

const REGIONS: usize = 600;
/// By then every election timeout has passed, and no campaign has lasted for another one.
const ALL_DUE: Duration = Duration::from_millis(1_900);

/// Crashes three stores of one worker each, and restarts those in `stores`. All Raft messages are
/// lost.
fn restarted(stores: &[u64], quiesce_idle_regions: bool) -> Cluster {
    let config = StoreConfig { quiesce_idle_regions, workers: 1, ..config() };
    let mut cluster = Cluster::replicated_with(config);
    let keys: Vec<String> = (1..REGIONS).map(|number| format!("k{number:03}")).collect();
    for part in keys.chunks(100) {
        let last = cluster.region_of(b"z").id.0;
        cluster.split(last, &part.iter().map(String::as_str).collect::<Vec<_>>());
        cluster.run(Duration::from_secs(1));
    }
    for store in 1..=3 {
        cluster.store(store).handle.engine().persist().unwrap();
        cluster.crash(store);
    }
    stores.iter().for_each(|store| cluster.start(StoreId(*store)));
    assert_eq!(cluster.store(1).handle.delegates().count(), REGIONS);
    cluster.lose(|message| matches!(message.content, Content::Consensus(_)));
    cluster.carried = Some(Vec::new());
    cluster
}

/// The regions that have campaigned on the first store since its start.
fn campaigned(cluster: &Cluster) -> BTreeSet<RegionId> {
    let carried = cluster.carried.iter().flatten();
    let raft = carried.filter(|message| matches!(message.content, Content::Consensus(_)));
    raft.filter(|message| message.address.from.store == StoreId(1))
        .map(|message| message.address.region)
        .collect()
}

#[test]
fn after_a_restart_of_all_stores_campaigns_wait_for_earlier_ones() {
    let mut cluster = restarted(&[1, 2, 3], true);
    cluster.run(ALL_DUE);
    assert_eq!(campaigned(&cluster).len(), INITIAL_CAMPAIGN_WINDOW);
    cluster.heal();
    // A pre-vote that was lost repeatedly is retried after up to two election timeouts.
    cluster.run(Duration::from_secs(2));
    let led: usize = (1..=3).map(|store| cluster.store(store).handle.leases()).sum();
    assert_eq!(led, REGIONS);
}

#[test]
fn a_region_that_a_client_asks_for_campaigns_first() {
    let mut cluster = restarted(&[1, 2, 3], true);
    cluster.run(ALL_DUE);
    let first = campaigned(&cluster);
    let mut requested = cluster.store(1).handle.delegates().descriptors();
    requested.retain(|region| !first.contains(&region.id));
    requested.sort_by_key(|region| region.id);
    requested.truncate(10);
    for region in &requested {
        drop(cluster.start_read(1, region, Cluster::context(region)));
    }
    cluster.settle();
    let requested = requested.iter().map(|region| region.id);
    assert_eq!(campaigned(&cluster), first.into_iter().chain(requested).collect());
}

#[test]
fn regions_without_a_majority_campaign_in_turns_and_all_of_them_do() {
    let mut cluster = restarted(&[1], true);
    // The other stores count as silent one election timeout after the first check.
    cluster.run(ALL_DUE + 30 * TICK);
    let first = campaigned(&cluster).len();
    assert!(first <= INITIAL_CAMPAIGN_WINDOW + MAX_MINORITY_CAMPAIGNS, "{first} have campaigned");
    cluster.run(3 * cluster.config.election_timeout);
    assert_eq!(campaigned(&cluster).len(), REGIONS);
}

#[test]
fn without_store_liveness_no_campaign_holds_up_another() {
    let mut cluster = restarted(&[1], false);
    cluster.run(ALL_DUE);
    assert_eq!(campaigned(&cluster).len(), REGIONS);
}

#[test]
fn an_admitted_campaign_retries_without_waiting_again() {
    let mut cluster = restarted(&[1, 2, 3], true);
    cluster.run(Duration::from_millis(1_400));
    let admitted = campaigned(&cluster);
    cluster.carried = Some(Vec::new());
    cluster.run(Duration::from_millis(500));
    let retried = campaigned(&cluster);
    assert!(retried.is_subset(&admitted) && retried.len() > admitted.len() / 2, "{retried:?}");
}
