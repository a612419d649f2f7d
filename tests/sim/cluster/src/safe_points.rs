//! The invariant of garbage collection: no safe point is in the future, and none that stores act on passes
//! the commit of a transaction that still has a lock.
//!
//! A careless client ([`Careless`]) tries to violate both parts. It commits primaries, abandons
//! their secondaries where no reader resolves them, and then moves the safe point without resolving
//! locks, or into the future. [`audit`] runs after each of its turns and at the end of every run.

use std::time::Duration;

use bytes::Bytes;
use esker_client::{ClientError, KvClient, TxnClient};
use esker_histories::workload::PREFIX;
use esker_model::{Timestamp, memcomparable};
use esker_rpc::proto::kvrpcpb::{CommitRequest, Context, Mutation, PrewriteRequest};
use esker_rpc::service::{Reply, Request};

use crate::history::text;
use crate::world::Environment;

/// The setting `gc-life-time` of simulated clusters.
pub const LIFE_TIME: Duration = Duration::from_secs(6);

const LOCK_TTL_MS: u64 = 600;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A client that never resolves its locks, and relies on the cluster's safeguards.
pub struct Careless<'a> {
    pub client: TxnClient,
    pub env: &'a Environment,
}

impl Careless<'_> {
    /// Abandons one transaction, and moves the safe point past it after `pause`. Then requests a
    /// safe point that lies `ahead` in the future.
    pub async fn act(
        &self,
        pause: impl Future<Output = ()>,
        ahead: Duration,
    ) -> Result<(), ClientError> {
        let (placement, journal) = (self.client.kv().placement(), &self.env.journal);
        // Before and after the keys of all workloads, so that a split often lies between them.
        let primary = Bytes::from(format!("{PREFIX}!primary"));
        if let Some(abandoned) = self.abandon(&primary).await {
            self.env.transactions.lock().abandoned.push(abandoned);
        }
        // This write makes the primary's commit record garbage.
        self.client.put(primary, "later").await?;
        let point = self.client.timestamp().await?;
        pause.await;
        self.env.transactions.lock().record_safe_point(point);
        placement.calls().update_gc_safe_point(point.0).await?;
        journal.count("safe points set without resolving locks");

        let now = self.client.timestamp().await?;
        let future = Timestamp::new(now.physical() + ahead.as_millis() as u64, 0);
        match placement.calls().update_gc_safe_point(future.0).await {
            Err(ClientError::PlacementRefused { .. }) => {
                journal.count("future safe points refused")
            }
            // That time may have come by now, so acceptance is no violation. The audit decides.
            _ => self.env.transactions.lock().record_safe_point(future),
        }
        Ok(())
    }

    /// Prewrites two keys and commits only the primary. Returns the secondary key and the commit
    /// timestamp, if the commit was acknowledged.
    async fn abandon(&self, primary: &Bytes) -> Option<(Bytes, Timestamp)> {
        let start = self.client.timestamp().await.ok()?;
        let secondary = Bytes::from(format!("{PREFIX}~secondary/{}", start.0));
        for key in [primary, &secondary] {
            let prewrite = |context| PrewriteRequest {
                context,
                mutations: vec![Mutation {
                    key: key.clone(),
                    value: "1".into(),
                    ..Default::default()
                }],
                primary_lock: primary.clone(),
                start_version: start.0,
                lock_ttl: LOCK_TTL_MS,
                ..Default::default()
            };
            match send(self.client.kv(), key, prewrite).await? {
                Reply::Prewrite(done) if done.region_error.is_none() && done.errors.is_empty() => {}
                _ => return None,
            }
        }
        let commit_ts = self.client.timestamp().await.ok()?;
        let commit = |context| CommitRequest {
            context,
            keys: vec![primary.clone()],
            start_version: start.0,
            commit_version: commit_ts.0,
            ..Default::default()
        };
        match send(self.client.kv(), primary, commit).await? {
            Reply::Commit(done) if done.region_error.is_none() && done.error.is_none() => {
                Some((secondary, commit_ts))
            }
            _ => None,
        }
    }
}

/// Sends one request to the leader of a key's region, once.
async fn send<R: Into<Request>>(
    kv: &KvClient,
    key: &Bytes,
    request: impl FnOnce(Option<Context>) -> R,
) -> Option<Reply> {
    let found = kv.placement().calls().region_by_key(memcomparable::encode(key)).await.ok()??;
    let leader = found.leader?;
    let context = Context {
        region_id: found.region.id.0,
        region_epoch: Some(found.region.epoch.into()),
        peer: Some(leader.into()),
        ..Default::default()
    };
    let asked = kv.send_to_store(leader.store, request(Some(context)).into());
    tokio::time::timeout(REQUEST_TIMEOUT, asked).await.ok()?.ok()
}

/// Checks the invariant for the current safe points, without resolving any lock. `is_final` means
/// that all locks have been resolved, so every abandoned secondary must be committed.
pub async fn audit(
    client: &TxnClient,
    env: &Environment,
    is_final: bool,
) -> Result<(), ClientError> {
    let (placement, journal) = (client.kv().placement(), &env.journal);
    let published = placement.calls().gc_status().await?.safe_point;
    let state = placement.calls().gc_state().await?;
    let now = client.timestamp().await?;
    let highest = published.0.max(state.gc_safe_point).max(state.txn_safe_point);
    if highest > now.0 {
        journal.violated("no safe point is in the future", format!("{highest} at {}", now.0));
    }
    if is_final && published > env.transactions.lock().requested_safe_point() {
        journal.count("safe points moved automatically");
    }
    let abandoned = env.transactions.lock().abandoned.clone();
    for (key, commit) in abandoned.iter().filter(|(_, commit)| is_final || *commit <= published) {
        let found = client.history(key.clone()).await?;
        if found.lock.is_some() || found.versions.iter().all(|known| known.commit_ts != *commit) {
            let what = format!(
                "{} was committed at {commit}, the safe point is {published}, and it has {found:?}",
                text(key)
            );
            journal.violated("no safe point passes an unresolved lock", what);
        }
        journal.count("abandoned secondaries checked");
        env.transactions.lock().abandoned.retain(|(other, _)| other != key);
    }
    Ok(())
}
