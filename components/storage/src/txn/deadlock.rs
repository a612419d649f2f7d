//! Deadlock detection: cycles of transactions that wait for each other.
//!
//! No central detector keeps a graph. When a request has waited on a store for a few milliseconds,
//! that store asks all stores for their waiting transactions, and looks for cycles in the
//! responses. In each cycle, the wait that began last is refused by the store that has it. So no
//! detector role has to move with a region (tikv#6126), no wait is remembered after it ends, and no
//! messages pile up (tikv#19846).
//!
//! The responses are from slightly different moments, so a store may find a cycle that a timeout
//! has just broken. That costs only a retry. A cycle through an unresponsive store ends when its
//! waits time out.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use esker_model::StoreId;
use esker_rpc::proto::deadlock::WaitForEntry;
use esker_rpc::proto::kvrpcpb::{
    Context, Deadlock, GetLockWaitInfoRequest, GetLockWaitInfoResponse, Requester,
};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::{Storage, StorageError};

/// How long a request waits before detection starts. Most waits end sooner, and cost no message.
const DETECTION_DELAY: Duration = Duration::from_millis(10);
/// The pause between two rounds of detection, while there are such waits.
const DETECTION_INTERVAL: Duration = Duration::from_millis(20);
/// How long a round waits for the last store, and for placement.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);
/// How long the list of stores is cached.
const STORE_LIST_TTL: Duration = Duration::from_secs(2);

/// `GetLockWaitInfo`: the transactions that wait on this store, and the transactions that they wait
/// for.
pub(crate) async fn lock_wait_info(
    storage: &Storage,
    request: GetLockWaitInfoRequest,
) -> Result<GetLockWaitInfoResponse, StorageError> {
    storage.check_cluster(request.context.as_ref())?;
    let mut entries = storage.txn().waits.entries();
    entries.retain(|entry| storage.owns_txn_key(&entry.key));
    Ok(GetLockWaitInfoResponse { entries, ..Default::default() })
}

impl Storage {
    /// Breaks the deadlocks whose last wait is on this store. Never completes.
    pub(crate) async fn detect_deadlocks(&self) {
        let waits = &self.txn().waits;
        let (mut stores, mut known_until) = (Vec::new(), Instant::now());
        loop {
            let Some(since) = waits.oldest_wait_start() else {
                waits.joined.notified().await;
                continue;
            };
            if since.elapsed() < DETECTION_DELAY {
                sleep_until(since + DETECTION_DELAY).await;
                continue;
            }
            if known_until <= Instant::now() {
                if let Ok(Ok(known)) = timeout(RESPONSE_TIMEOUT, self.shared.cluster.stores()).await
                {
                    stores = known;
                }
                known_until = Instant::now() + STORE_LIST_TTL;
            }
            self.detect_cycles(&stores).await;
            sleep(DETECTION_INTERVAL).await;
        }
    }

    async fn detect_cycles(&self, stores: &[StoreId]) {
        let (waits, until) = (&self.txn().waits, Instant::now() + RESPONSE_TIMEOUT);
        let others = stores.iter().filter(|store| **store != self.store().store_id());
        let context = Context { requester: Requester::Maintenance.into(), ..Context::default() };
        let request = GetLockWaitInfoRequest { context: Some(context) };
        let mut responses: FuturesUnordered<_> =
            others.map(|store| self.call_store(*store, request.clone())).collect();
        let mut elsewhere = Vec::new();
        let mut refused = HashSet::new();
        // Search after each response, so that a slow store does not delay finding a cycle among the
        // others.
        loop {
            for cycle in cycles(&waits.entries(), &elsewhere) {
                let victim = cycle[cycle.len() - 1].clone();
                if refused.insert(victim.txn) && waits.abort_wait(&victim, deadlock(cycle)) {
                    metrics::counter!("esker_txn_deadlocks_total").increment(1);
                }
            }
            match timeout_at(until, responses.next()).await {
                Ok(Some(response)) => {
                    elsewhere.extend(response.into_iter().flat_map(|response| response.entries))
                }
                Ok(None) | Err(_) => return,
            }
        }
    }
}

/// The deadlock error for the last wait of a cycle.
fn deadlock(cycle: Vec<WaitForEntry>) -> Deadlock {
    let (blocked, victim) = (&cycle[cycle.len() - 2], &cycle[cycle.len() - 1]);
    Deadlock {
        lock_ts: victim.wait_for_txn,
        lock_key: victim.key.clone(),
        // The victim's key that another transaction waits for.
        deadlock_key_hash: blocked.key_hash,
        deadlock_key: blocked.key.clone(),
        wait_chain: cycle,
    }
}

/// The cycles whose last wait is in `here`. Each cycle begins with the transaction that its last
/// wait is for.
///
/// The waits are added to a graph in the order in which they began, on which all stores agree. A
/// wait that would close a cycle is left out, whichever store has it.
///
/// A cycle contains the waits of at most one tenant. Otherwise a tenant could copy the start
/// timestamps of another's transactions, and close a cycle that does not exist.
fn cycles(here: &[WaitForEntry], elsewhere: &[WaitForEntry]) -> Vec<Vec<WaitForEntry>> {
    let all =
        here.iter().map(|entry| (entry, true)).chain(elsewhere.iter().map(|entry| (entry, false)));
    let mut all: Vec<_> = all.filter(|(entry, _)| entry.txn != entry.wait_for_txn).collect();
    all.sort_unstable_by_key(|(entry, _)| (entry.since_us, entry.txn, entry.key_hash));
    let (mut graph, mut found) = (HashMap::<u64, Vec<&WaitForEntry>>::new(), Vec::new());
    let tenants: BTreeSet<u64> = all.iter().map(|(entry, _)| entry.tenant).collect();
    for (entry, is_here) in all {
        let mut possible = tenants.iter().filter(|it| entry.tenant == 0 || entry.tenant == **it);
        match possible.find_map(|tenant| path(&graph, entry.wait_for_txn, entry.txn, *tenant)) {
            None => graph.entry(entry.txn).or_default().push(entry),
            Some(path) if is_here => found.push(path.into_iter().chain([entry]).cloned().collect()),
            Some(_) => {}
        }
    }
    found
}

/// The chain of waits from one transaction to another, using only waits of `tenant` and of clients
/// without a tenant. Those waits contain no cycle.
fn path<'a>(
    graph: &HashMap<u64, Vec<&'a WaitForEntry>>,
    from: u64,
    to: u64,
    tenant: u64,
) -> Option<Vec<&'a WaitForEntry>> {
    let (mut reached_by, mut open) = (HashMap::new(), vec![from]);
    while let Some(txn) = open.pop() {
        for entry in graph.get(&txn).into_iter().flatten() {
            if [0, tenant].contains(&entry.tenant)
                && reached_by.insert(entry.wait_for_txn, *entry).is_none()
            {
                open.push(entry.wait_for_txn);
            }
        }
    }
    let backwards = std::iter::successors(reached_by.get(&to), |entry| reached_by.get(&entry.txn));
    let mut path: Vec<_> = backwards.copied().collect();
    path.reverse();
    (!path.is_empty()).then_some(path)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_tenant_closes_no_cycle_with_the_waits_of_another() {
        let cycles_of = |tenants: [u64; 2]| {
            let wait = |txn, wait_for_txn, tenant| WaitForEntry {
                txn,
                wait_for_txn,
                tenant,
                ..Default::default()
            };
            cycles(&[wait(1, 2, tenants[0]), wait(2, 1, tenants[1])], &[]).len()
        };
        assert_eq!([[7, 8], [7, 7], [0, 7], [7, 0]].map(cycles_of), [0, 1, 1, 1]);
    }

    proptest! {
        #[test]
        fn the_stores_together_end_every_cycle_and_refuse_no_wait_that_is_in_none(
            waits in prop::collection::vec((0..6u64, 0..6u64, 0..4u64, any::<bool>()), 0..14),
        ) {
            let (mut one, mut other) = (Vec::new(), Vec::new());
            for (key_hash, (txn, wait_for_txn, since_us, is_here)) in (0..).zip(waits) {
                let entry = WaitForEntry { txn, wait_for_txn, since_us, key_hash, ..Default::default() };
                if is_here { one.push(entry) } else { other.push(entry) }
            }
            let found = [cycles(&one, &other), cycles(&other, &one)].concat();
            for cycle in &found {
                let next = cycle.iter().cycle().skip(1);
                prop_assert!(cycle.iter().zip(next).all(|(wait, next)| wait.wait_for_txn == next.txn));
            }
            let mut left = [one, other].concat();
            left.retain(|entry| !found.iter().any(|cycle| cycle.last() == Some(entry)));
            // A transaction that waits for nothing finishes, and then so do those that waited for
            // it.
            left.retain(|entry| entry.txn != entry.wait_for_txn);
            for _ in 0..6 {
                let waiting: HashSet<u64> = left.iter().map(|entry| entry.txn).collect();
                left.retain(|entry| waiting.contains(&entry.wait_for_txn));
            }
            prop_assert_eq!(left, []);
        }
    }
}
