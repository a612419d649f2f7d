//! Region splits and leader transfers that run beside a test's clients.

use std::time::Duration;

use bytes::Bytes;
use esker_model::KeyRange;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::eventually;
use super::operator::Operator;
use super::process::MAX_WAIT;

/// The time between two changes. A client repeats a request at most ten times, so a region that
/// keeps changing its leader would cause errors.
const MOVE_INTERVAL: Duration = Duration::from_millis(50);

/// How long a transfer may take before another one is tried.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// Splits regions and transfers leaders until `splits` splits and `transfers` transfers have
/// succeeded. `place` returns a key to split at, and a range in which to transfer a leader.
pub async fn split_and_transfer(
    operator: &Operator,
    splits: usize,
    transfers: usize,
    place: impl Fn(&mut ChaCha8Rng) -> (Bytes, KeyRange),
) {
    let mut random = ChaCha8Rng::seed_from_u64(7);
    let mut ticker = tokio::time::interval(MOVE_INTERVAL);
    let (mut split, mut moved) = (0, 0);
    let started = std::time::Instant::now();
    while split < splits || moved < transfers {
        assert!(started.elapsed() < MAX_WAIT, "only {split} splits and {moved} transfers");
        ticker.tick().await;
        let (key, range) = place(&mut random);
        if split < splits {
            let made = operator.kv().split_region(vec![key]).await.expect("a region splits");
            split += usize::from(!made.is_empty());
        }
        let regions = operator.regions_in(&range).await;
        let region = &regions[random.random_range(0..regions.len())];
        let Some(leader) = region.leader else { continue };
        let others: Vec<_> =
            region.region.peers.iter().filter(|peer| peer.id != leader.id).collect();
        let to = others[random.random_range(0..others.len())].store.0;
        // The transfer is refused if the region has changed since the scan. The next round tries
        // again.
        if operator.transfer_leader(region, to).await.is_ok() {
            moved += usize::from(leads(operator, region.region.id.0, to).await);
        }
    }
}

/// Returns whether the replica on `store` becomes the leader within [`TRANSFER_TIMEOUT`].
async fn leads(operator: &Operator, region: u64, store: u64) -> bool {
    use esker_rpc::proto::esker::Role;
    let moved = eventually("the leader moves", MAX_WAIT, async || {
        match operator.replica(region, store, false).await {
            Ok(replica) if replica.role == Role::Leader as i32 => Ok(()),
            Ok(replica) => Err(format!("{replica:?}")),
            Err(reason) => Err(reason),
        }
    });
    tokio::time::timeout(TRANSFER_TIMEOUT, moved).await.is_ok()
}
