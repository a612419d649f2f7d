//! A member's sequencers. One runs at a time, while the member leads placement and the keyspace is
//! needed.

use std::sync::Arc;
use std::time::Duration;

use esker_client::TxnClient;
use esker_common::repeat::Repeated;
use esker_model::{Feature, KeyRange, StoreId, memcomparable};
use esker_placement::leader::LeaderState;
use esker_placement::schedule::affinity::LeaderAffinity;
use tokio::time::sleep;
use tonic::async_trait;

use super::{Leading, Shared, placement_pairs};
use crate::error::{Error, Result};
use crate::layout;
use crate::proto::mvccpb::KeyValue;
use crate::sequencer::{self, Sequencer, Term};

/// How often a leader polls for a condition that has no notification.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The pause between two sequencers of one term.
const RESTART_DELAY: Duration = Duration::from_millis(50);

#[async_trait]
impl Term for LeaderState {
    fn is_current(&self) -> bool {
        LeaderState::is_current(self)
    }

    async fn confirm(&self) -> bool {
        LeaderState::confirm(self).await.is_ok()
    }

    async fn ended(&self) {
        LeaderState::ended(self).await;
    }

    fn cluster(&self) -> u64 {
        self.cluster_id
    }

    async fn is_restoring(&self) -> bool {
        !self.features.allows(Feature::EtcdRestore)
            && !self.facts.lock().await.backup.restores().is_empty()
    }

    async fn earlier_pairs(&self) -> Vec<KeyValue> {
        let pairs = self.etcd.lock().await;
        let movable =
            pairs.range(b"", b"\0").filter(|pair| !placement_pairs::is_reserved(&pair.key));
        let movable = movable.map(|pair| KeyValue {
            key: pair.key.clone(),
            create_revision: pair.create_revision,
            mod_revision: pair.mod_revision,
            version: pair.version,
            value: pair.value.clone(),
            lease: 0,
        });
        movable.collect()
    }

    async fn earlier_revision(&self) -> i64 {
        self.etcd.lock().await.revision()
    }
}

/// Checks that the keyspace can be used, which needs a store.
pub fn check_usable(leader: &LeaderState) -> Result<()> {
    if !leader.is_bootstrapped() {
        return Err(Error::Storage("no store has started yet".to_owned()));
    }
    Ok(())
}

/// The bytes in the keyspace's own regions, as their leaders estimate them.
pub fn keyspace_bytes(leader: &LeaderState) -> u64 {
    let [start, end] = layout::region_bounds();
    let Ok(keyspace) = KeyRange::new(start, Some(end)) else { return 0 };
    let regions = leader.cluster.read().regions.scan(&keyspace, usize::MAX);
    let own = regions.iter().filter(|report| keyspace.contains_range(&report.region.range));
    own.map(|report| report.approximate_size).sum()
}

/// Completes if a region begins at the keyspace's start, which shows without any request that the
/// keyspace has been used. Its leases must then expire, even if no client calls.
async fn was_used(leader: &LeaderState) {
    let ([start, _], mut changes) = (layout::region_bounds(), leader.map_changes());
    loop {
        let begins = leader
            .cluster
            .read()
            .regions
            .by_key(&start)
            .map(|it| *it.region.range.start() == start);
        match begins {
            Some(true) => return,
            Some(false) => std::future::pending().await,
            None => _ = changes.changed().await,
        }
    }
}

pub async fn run(shared: Arc<Shared>, client: TxnClient, store: Option<StoreId>) {
    let client = Arc::new(client);
    loop {
        shared.placement.serving().await;
        match shared.placement.leader_state() {
            Some(leader) => lead(&shared, &leader, &client, store).await,
            None => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Runs sequencers until the term ends.
async fn lead(
    shared: &Shared,
    leader: &Arc<LeaderState>,
    client: &Arc<TxnClient>,
    store: Option<StoreId>,
) {
    let mut failures = Repeated::new();
    loop {
        let starting = async {
            let mut is_wanted = shared.is_wanted.subscribe();
            tokio::select! {
                _ = is_wanted.wait_for(|is_wanted| *is_wanted) => {}
                () = was_used(leader) => {}
            }
            while check_usable(leader).is_err() {
                sleep(POLL_INTERVAL).await;
            }
            drop(shared.placement_calls.write().await);
            sequencer::start(client.clone(), leader.clone(), Arc::clone(&shared.quotas)).await
        };
        let started = tokio::select! {
            biased;
            () = LeaderState::ended(leader) => return,
            started = starting => started,
        };
        *shared.failure.lock() = started.as_ref().err().cloned();
        let result = match started {
            Ok((sequencer, task)) => {
                let (cluster_id, term) = (leader.cluster_id, leader.term);
                let affinity = set_affinity(Arc::clone(&sequencer), leader, store);
                let _leading = Published::new(shared, Leading { sequencer, cluster_id, term });
                tokio::join!(task.run(), affinity).0
            }
            Err(error) => Err(error),
        };
        match result {
            Ok(()) => return,
            Err(Error::LeaderChanged) => {}
            Err(error) => {
                if let Some(times) = failures.failed(std::time::Instant::now()) {
                    tracing::warn!(times, "restarting the etcd sequencer: {error}");
                }
            }
        }
        sleep(RESTART_DELAY).await;
    }
}

/// Makes this node lead the head's region, once the keyspace is in use. A commit then needs no call
/// to another node except for replication.
async fn set_affinity(sequencer: Arc<Sequencer>, leader: &LeaderState, store: Option<StoreId>) {
    if sequencer.claimed().await {
        let affinity =
            |store| LeaderAffinity::new(memcomparable::encode(&layout::head_row()), store);
        leader.cluster.write().config.leader_affinity = store.map(affinity);
    }
}

/// Makes a sequencer available to calls until this is dropped.
struct Published<'a>(&'a Shared);

impl<'a> Published<'a> {
    fn new(shared: &'a Shared, leading: Leading) -> Published<'a> {
        shared.leading.send_replace(Some(leading));
        Published(shared)
    }
}

impl Drop for Published<'_> {
    fn drop(&mut self) {
        self.0.leading.send_replace(None);
    }
}
