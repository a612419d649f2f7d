//! A peer's side of a split: the leader validates and proposes it, and every peer adopts the result.

use bytes::Bytes;
use esker_model::limits::{KEYS_TOP, MAX_SPLIT_KEYS, MAX_STORED_KEY_BYTES};
use esker_model::{NewRegion, Region};
use esker_raft::{LogIndex, Time};

use crate::command::{Body, Split};
use crate::error::RequestError;
use crate::message::{AdminResult, Reply, Waiters};
use crate::peer::Peer;

impl Peer {
    /// Proposes a split at `keys`.
    pub(crate) fn propose_split(
        &mut self,
        now: Time,
        keys: Vec<Bytes>,
        regions: Vec<NewRegion>,
        reply: Reply<AdminResult>,
    ) {
        let split = self.may_split().and_then(|()| checked_split(&self.descriptor, keys, regions));
        match split {
            Ok(split) => {
                let command = self.command(Body::Split(split));
                // Withdraw the lease before the entry is sent: see `Writes::splitting`.
                self.delegate.withdraw_lease();
                if let Some(index) = self.propose(now, command, Waiters::Admin(reply)) {
                    self.writes.split_proposed(index);
                    // Announce the commit at once, because the new regions' first elections wait
                    // for it on every store.
                    self.group.announce_commit(index);
                }
            }
            Err(error) => {
                let _ = reply.send(Err(error));
            }
        }
    }

    fn may_split(&self) -> Result<(), RequestError> {
        let refused = |reason: &str| RequestError::Split { region: self.id, reason: reason.into() };
        if self.writes.is_splitting() {
            return Err(refused("an earlier split is not applied yet; try again"));
        }
        if self.group.configuration().is_joint() {
            return Err(refused("its members are being changed; try again"));
        }
        // The check would replace only this part's replica, while the corruption may lie in another
        // part.
        if self.is_being_checked() {
            let reason = format!("region {}: its replicas are being compared", self.id);
            return Err(RequestError::ServerIsBusy { reason });
        }
        if !self.may_be_split() {
            return Err(refused("a replica is far behind, and has to catch up first; try again"));
        }
        Ok(())
    }

    /// Handles the split applied at `index`. `descriptor` is the part that keeps the region's id.
    pub fn on_split(&mut self, index: LogIndex, descriptor: Region, children: &[Region]) {
        self.was_split(index, children);
        self.delegate.size().forget();
        self.delegate.load().forget();
        self.set_descriptor(descriptor);
    }
}

/// Validates a split against the region's current descriptor.
fn checked_split(
    region: &Region,
    keys: Vec<Bytes>,
    regions: Vec<NewRegion>,
) -> Result<Split, RequestError> {
    let refused = |reason: String| RequestError::Split { region: region.id, reason };
    if keys.is_empty() || keys.len() > MAX_SPLIT_KEYS {
        return Err(refused(format!(
            "{} keys; 1 to {MAX_SPLIT_KEYS} are possible at once",
            keys.len()
        )));
    }
    if keys.len() != regions.len() {
        return Err(refused(format!(
            "{} keys but ids for {} new regions",
            keys.len(),
            regions.len()
        )));
    }
    if !keys.is_sorted_by(|a, b| a < b) {
        return Err(refused("the keys are not in ascending order".into()));
    }
    for key in &keys {
        // `KEYS_TOP` is exempt from the length limit, because a cluster that was migrated from
        // format 1 has yet to split off the region above all keys.
        if key.len() > MAX_STORED_KEY_BYTES && *key != KEYS_TOP[..] {
            let limit = MAX_STORED_KEY_BYTES;
            return Err(refused(format!("a key of {} bytes is longer than {limit}", key.len())));
        }
        if !region.contains(key) || key == region.range.start() {
            return Err(refused(format!(
                "key {} is not inside the region",
                esker_common::text::display_key(key)
            )));
        }
    }
    let peers = region.peers.len();
    if regions.iter().any(|region| region.peers.len() != peers) {
        return Err(refused(format!("every new region needs ids for {peers} peers")));
    }
    // The right part keeps the old id. Appends at the end of the key space are the commonest cause
    // of splits, and so stay in the same region.
    Ok(Split { keys, regions, right_derive: true })
}
