//! Admin commands for a region's leader: split, consistency check and leader transfer. A split or
//! transfer is retried only if it is known not to have been executed. A check may run twice.

use std::time::Duration;

use bytes::Bytes;
use esker_model::limits::KEYS_TOP;
use esker_model::{Peer, Region, RegionId, StoreId};
use esker_rpc::convert::end_key;
use esker_rpc::proto::{errorpb, esker as wire};
use tokio::time::{Instant, sleep, timeout};

use super::AdminClient;
use super::store::CHECK_TIMEOUT;
use crate::error::{ClientError, ErrorKind};
use crate::placement::RegionInfo;

/// The most attempts of a change. The client retries when the store does not lead the region, has a
/// newer epoch, or is busy.
pub const CHANGE_ATTEMPTS: usize = 20;

/// The interval at which a pending change is polled.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(150);

/// How long a completed split waits for placement to learn of its parts.
const SPLIT_REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Where a region is to be split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SplitAt {
    /// Each of these keys begins a region afterwards: 1 to 256 keys, in any order.
    Keys(Vec<Bytes>),
    /// Split into this many parts of about equal size: 2 to 128.
    Parts(u32),
}

impl AdminClient {
    /// Splits one region, and returns the parts in key order. The last part keeps the region's id.
    /// While its view of the region is outdated, the client tries up to [`CHANGE_ATTEMPTS`] times.
    /// It then waits up to 5 s for placement to learn of the parts, so that the next lookup finds
    /// them.
    ///
    /// # Errors
    /// `NotFound` if the region does not exist. `InvalidInput` for a key that is not strictly
    /// inside the region, or for the top region. `Unavailable` if the region has no leader, and
    /// `Refused` if the leader refuses or stays busy. After `OutcomeUnknown` the split may have
    /// happened, or may still happen.
    pub async fn split_region(
        &self,
        region: RegionId,
        at: &SplitAt,
    ) -> Result<Vec<Region>, ClientError> {
        let (keys, parts) = match at {
            SplitAt::Keys(keys) => (&keys[..], 0),
            SplitAt::Parts(parts) => (&[][..], *parts),
        };
        let mut busy = None;
        for _ in 0..CHANGE_ATTEMPTS {
            let found = self.region(region).await?;
            if *found.region.range.start() >= KEYS_TOP[..] {
                let message = format!(
                    "region {region} lies above all keys and stays empty: it cannot be split"
                );
                return Err(ClientError::new(ErrorKind::InvalidInput, message));
            }
            check_split_keys(&found.region, keys)?;
            let Some(leader) = found.leader else {
                busy = None;
                sleep(POLL_INTERVAL).await;
                continue;
            };
            let request = wire::SplitRegionRequest {
                region_id: region.0,
                region_epoch: Some(found.region.epoch.into()),
                parts,
                keys: keys.to_vec(),
            };
            let response = self.store(leader.store).await?.split_region(request).await?;
            match response.region_error {
                // Malformed parts are left out of the result.
                None => {
                    let parts = response.regions.into_iter();
                    let parts: Vec<Region> =
                        parts.filter_map(|part| part.try_into().ok()).collect();
                    // The split is done, whether placement hears of it in time or not.
                    let _ = timeout(SPLIT_REPORT_TIMEOUT, self.wait_until_reported(&parts)).await;
                    return Ok(parts);
                }
                Some(error) => busy = wait_to_retry("the split", region, *error).await?,
            }
        }
        Err(attempts_exhausted(region, busy))
    }

    /// Runs a consistency check: the region's leader compares the replicas' checksums. Each replica
    /// reads its data at a limited rate, so this takes some seconds, and 5 minutes at most. A
    /// replica that is found corrupt is removed from the region, and placement makes another one.
    /// While the leader changes or is busy, the client tries up to [`CHANGE_ATTEMPTS`] times. A
    /// replica that leaves the region between two attempts is reported as missing.
    ///
    /// # Errors
    /// `NotFound` if the region does not exist, `Unavailable` if it has no leader, `Refused` with
    /// the leader's reason, and those of [`AdminClient::store`].
    #[doc(hidden)]
    pub async fn check_region(
        &self,
        region: RegionId,
    ) -> Result<wire::CheckRegionResponse, ClientError> {
        let (mut busy, mut earlier) = (None, Vec::new());
        for _ in 0..CHANGE_ATTEMPTS {
            let info = self.region(region).await?;
            let Some(leader) = info.leader else {
                busy = None;
                sleep(POLL_INTERVAL).await;
                continue;
            };
            let store = self.store_with_timeout(leader.store, CHECK_TIMEOUT).await?;
            let request = wire::CheckRegionRequest { region_id: region.0 };
            let response = store.check_region(request).await?;
            match response.region_error {
                None => return Ok(with_departed(response, &earlier)),
                Some(error) => busy = wait_to_retry("the check", region, *error).await?,
            }
            // A busy leader has begun no check.
            if busy.is_none() {
                earlier.extend(info.region.peers);
            }
        }
        Err(attempts_exhausted(region, busy))
    }

    /// Waits until placement knows each of these regions at this epoch or a later one.
    async fn wait_until_reported(&self, parts: &[Region]) {
        for part in parts {
            loop {
                let known = self.region(part.id).await;
                if known.is_ok_and(|known| known.region.epoch.version >= part.epoch.version) {
                    break;
                }
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Asks the leader of a region to transfer its leadership until the replica on store `to`
    /// leads, or until `max_wait` ends. A few election timeouts are enough. Does nothing if that
    /// replica leads already.
    ///
    /// # Errors
    /// `NotFound` if the region or its replica on `to` does not exist. `Unavailable` if that
    /// replica is down. `Refused` if it is a witness, or if the leader refuses. After
    /// `OutcomeUnknown`, as when `max_wait` has passed, the replica may still become the leader.
    pub async fn transfer_leader(
        &self,
        region: RegionId,
        to: StoreId,
        max_wait: Duration,
    ) -> Result<(), ClientError> {
        // `None` if `max_wait` is too long to represent, which means no deadline.
        let deadline = Instant::now().checked_add(max_wait);
        let mut is_requested = false;
        loop {
            let found = self.region(region).await?;
            self.check_replica(&found.region, to).await?;
            if found.region.peer_on(to).is_some_and(|peer| peer.witness) {
                return Err(ClientError::refused(
                    format!("store {to} cannot lead region {region}"),
                    "its replica is a witness, which holds no data: choose a store with a voter",
                ));
            }
            if found.leader.is_some_and(|leader| leader.store == to) {
                return Ok(());
            }
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                let message = format!(
                    "leadership of region {region} did not come to store {to} within {max_wait:?}: \
                     check `esker region show {region}` and try again"
                );
                return Err(ClientError::new(ErrorKind::OutcomeUnknown, message));
            }
            let Some(leader) = found.leader else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            if let Some(silent) = down_time(&found, to).filter(|_| !is_requested) {
                let message = format!(
                    "the leader of region {region} has not heard of the replica on store {to} for \
                     {silent:?}: it cannot lead; check `esker store list`"
                );
                return Err(ClientError::new(ErrorKind::Unavailable, message));
            }
            let request = wire::TransferLeaderRequest {
                region_id: region.0,
                region_epoch: Some(found.region.epoch.into()),
                to_store: to.0,
            };
            let response = self.store(leader.store).await?.transfer_leader(request).await?;
            match response.region_error {
                None => {
                    is_requested = true;
                    sleep(POLL_INTERVAL).await;
                }
                Some(error) => {
                    let retry = wait_to_retry("the transfer of leadership", region, *error);
                    match retry.await {
                        // The command that was accepted may still be carried out.
                        Err(ClientError::RegionRefused { .. }) if is_requested => {
                            sleep(POLL_INTERVAL).await
                        }
                        Err(error) => return Err(error),
                        Ok(_) => {}
                    }
                }
            }
        }
    }

    /// Checks that a store has a replica of a region.
    pub(super) async fn check_replica(
        &self,
        region: &Region,
        store: StoreId,
    ) -> Result<(), ClientError> {
        let mut replicas: Vec<_> = region.peers.iter().map(|peer| peer.store).collect();
        if replicas.contains(&store) {
            return Ok(());
        }
        self.address(store).await?;
        replicas.sort_unstable();
        let replicas: Vec<_> = replicas.iter().map(StoreId::to_string).collect();
        let (region, replicas) = (region.id, replicas.join(", "));
        let message =
            format!("store {store} has no replica of region {region}: choose one of {replicas}");
        Err(ClientError::new(ErrorKind::NotFound, message))
    }
}

/// The error after the last attempt. `busy` is the leader's reason, if it was busy.
fn attempts_exhausted(region: RegionId, busy: Option<String>) -> ClientError {
    match busy {
        Some(reason) => ClientError::RegionRefused { region, reason },
        None => ClientError::new(
            ErrorKind::Unavailable,
            format!(
                "region {region} has no leader that the placement driver knows of: wait for an \
                 election, or start more stores"
            ),
        ),
    }
}

/// How long the replica on a store has been silent, if its leader reports it as down.
fn down_time(found: &RegionInfo, store: StoreId) -> Option<Duration> {
    let peer = found.region.peer_on(store)?.id;
    let down = found.down.iter().find(|down| down.peer == peer)?;
    Some(Duration::from_secs(down.seconds))
}

/// Checks that each key lies strictly inside the region, as the region is now.
fn check_split_keys(region: &Region, keys: &[Bytes]) -> Result<(), ClientError> {
    match keys.iter().find(|key| !is_split_by(region, key)) {
        None => Ok(()),
        Some(key) => Err(ClientError::KeyOutside {
            region: region.id,
            key: key.clone(),
            start: region.range.start().clone(),
            end: end_key(&region.range),
        }),
    }
}

/// Whether a split at `key` leaves something on both sides.
fn is_split_by(region: &Region, key: &Bytes) -> bool {
    region.contains(key) && key != region.range.start()
}

/// Handles the region error of a change. If the view of the region was outdated or the store is
/// busy, waits and returns a busy store's reason. Any other error is final, and an undetermined
/// result becomes `OutcomeUnknown`.
async fn wait_to_retry(
    change: &'static str,
    region: RegionId,
    error: errorpb::Error,
) -> Result<Option<String>, ClientError> {
    // Check this first: an undetermined result overrides every other field of the error.
    if let Some(undetermined) = &error.undetermined_result {
        let reason = first_non_empty([&error.message, &undetermined.message]);
        return Err(ClientError::change_unknown(change, region, &reason));
    }
    let outdated = is_outdated_view(&error);
    let busy = error.server_is_busy.as_ref();
    let busy = busy.map(|busy| first_non_empty([&error.message, &busy.reason]));
    if !outdated && busy.is_none() {
        return Err(ClientError::RegionRefused { region, reason: error.message });
    }
    sleep(POLL_INTERVAL).await;
    Ok(busy)
}

/// Reports each replica in `earlier` that the response lacks as missing. A deposed leader's check
/// may have removed a corrupt replica, and the remaining ones would then compare equal.
fn with_departed(
    mut response: wire::CheckRegionResponse,
    earlier: &[Peer],
) -> wire::CheckRegionResponse {
    for peer in earlier.iter().filter(|peer| !peer.witness) {
        let mut listed = response.replicas.iter().filter_map(|replica| replica.peer.as_ref());
        if listed.all(|listed| listed.id != peer.id.0) {
            response.replicas.push(wire::CheckedReplica {
                peer: Some((*peer).into()),
                finding: wire::Finding::Missing.into(),
                checksum: None,
            });
        }
    }
    response
}

/// The first text that is not empty.
fn first_non_empty(texts: [&String; 2]) -> String {
    texts.into_iter().find(|text| !text.is_empty()).cloned().unwrap_or_default()
}

/// Whether the command was not executed, and may succeed when it is sent to the current leader.
fn is_outdated_view(error: &errorpb::Error) -> bool {
    error.not_leader.is_some()
        || error.epoch_not_match.is_some()
        || error.region_not_found.is_some()
        || error.stale_command.is_some()
}

#[cfg(test)]
mod tests {
    use esker_model::{KeyRange, PeerId, RegionId};

    use super::*;

    #[test]
    fn only_a_key_strictly_inside_splits_a_region() {
        let range = KeyRange::new(Bytes::new(), Some(Bytes::from_static(b"m\x00")));
        let region =
            Region { range: range.expect("a range"), ..Region::uninitialized(RegionId(1)) };
        let splits = |key: &'static [u8]| is_split_by(&region, &Bytes::from_static(key));
        assert!(splits(b"a") && splits(b"m"));
        assert!(!splits(b"") && !splits(b"m\x00") && !splits(b"z"));
    }

    #[test]
    fn a_replica_that_left_between_two_attempts_of_a_check_is_missing() {
        use wire::Finding::{Missing, Same};
        let mut peers = [1, 2, 3, 4].map(|id| Peer::voter(PeerId(id), StoreId(id)));
        peers[3].witness = true;
        let found = |peer: Peer, finding: wire::Finding| wire::CheckedReplica {
            peer: Some(peer.into()),
            finding: finding.into(),
            checksum: None,
        };
        let mut replicas = vec![found(peers[0], Same), found(peers[1], Same)];
        let response =
            wire::CheckRegionResponse { replicas: replicas.clone(), ..Default::default() };
        replicas.push(found(peers[2], Missing));
        assert_eq!(with_departed(response, &[peers, peers].concat()).replicas, replicas);
    }

    #[test]
    fn only_an_outdated_view_is_tried_again() {
        let moved = errorpb::Error { not_leader: Some(Default::default()), ..Default::default() };
        let full = errorpb::Error { disk_full: Some(Default::default()), ..Default::default() };
        assert!(is_outdated_view(&moved) && !is_outdated_view(&full));
    }
}
