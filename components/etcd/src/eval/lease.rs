//! The lease commands. [`crate::state::leases`] describes what their rows guarantee.

use bytes::Bytes;
use prost::Message as _;

use super::batch::{Batch, Outcome};
use crate::error::{Error, Result};
use crate::layout;
use crate::log::pair_bytes;
use crate::span::successor;
use crate::state::leases::{Lease, MAX_LEASES, MAX_TTL_SECONDS, MIN_TTL_SECONDS};
use crate::storage::Scan;

impl Batch<'_> {
    /// A lease with the batch's changes so far, for a caller that is confined to `prefix`.
    pub(super) fn lease(&self, id: i64, prefix: &[u8]) -> Result<Lease> {
        let changed = self.leases.get(&id).cloned();
        let lease = changed.unwrap_or_else(|| self.state.lock().leases.get(id).cloned());
        let lease = lease.ok_or(Error::LeaseNotFound)?;
        if lease.is_open_to(prefix) { Ok(lease) } else { Err(Error::PermissionDenied) }
    }

    /// Like `lease`, but fails if the lease's revocation has begun.
    pub(super) fn live_lease(&self, id: i64, prefix: &[u8]) -> Result<Lease> {
        Some(self.lease(id, prefix)?).filter(|lease| !lease.is_revoked).ok_or(Error::LeaseNotFound)
    }

    /// Whether a command of this batch has granted, renewed or revoked the lease.
    pub fn has_changed_lease(&self, id: i64) -> bool {
        self.leases.contains_key(&id)
    }

    /// Writes a lease's row, or with `None` deletes it.
    pub fn set_lease(&mut self, id: i64, lease: Option<Lease>) {
        let record = lease.as_ref().map(|lease| lease.record(self.now.0, self.now.1));
        self.write(layout::lease_row(id), record.map(|record| record.encode_to_vec().into()));
        self.leases.insert(id, lease);
    }

    pub(super) fn grant(&mut self, mut id: i64, ttl: i64, prefix: &Bytes) -> Result<Outcome> {
        if ttl > MAX_TTL_SECONDS {
            return Err(Error::LeaseTtlTooLarge);
        }
        if self.lease(id, b"").is_ok() {
            return Err(Error::LeaseExists);
        }
        if self.state.lock().leases.iter().len() >= MAX_LEASES {
            return Err(Error::Limit(format!(
                "there are {MAX_LEASES} leases, which is the limit: attach several keys to one lease"
            )));
        }
        while id == 0 || self.lease(id, b"").is_ok() {
            id = rand::random::<i64>() & i64::MAX;
        }
        let ttl = ttl.max(MIN_TTL_SECONDS);
        self.set_lease(id, Some(Lease::granted(ttl, prefix.clone(), self.now.0)));
        Ok(Outcome::Lease { id, ttl })
    }

    pub(super) fn renew(&mut self, id: i64, prefix: &[u8]) -> Result<Outcome> {
        let lease = self.live_lease(id, prefix)?;
        self.set_lease(id, Some(lease.renewed(self.now.0)));
        Ok(Outcome::Lease { id, ttl: lease.ttl })
    }

    /// Deletes a lease's keys in key order, and the lease with the last of them.
    pub(super) async fn revoke(&mut self, id: i64, prefix: &[u8]) -> Result<Outcome> {
        let lease = self.lease(id, prefix)?;
        self.check_lease_unfenced(id).await?;
        let mut left = layout::attachment_rows(id);
        loop {
            let limit = self.view.max_rows();
            let mut attached = self.view.rows(left.clone(), Scan::Keys, limit);
            let mut keys = Vec::new();
            while keys.len() < limit
                && let Some((row, _)) = attached.next().await?
            {
                keys.push(layout::attachment_key(&row));
                left.start = successor(&row);
            }
            drop(attached);
            self.prefetch(&keys).await?;
            for key in &keys {
                match self.view.pair(key).await?.filter(|pair| pair.lease == id) {
                    // Count the pair twice, because the deletion's event repeats the key.
                    Some(pair) if self.check_capacity(2 * pair_bytes(&pair)).is_err() => {
                        self.set_lease(id, Some(lease.revoked(self.now.0)));
                        return Ok(Outcome::Partial);
                    }
                    Some(pair) => self.delete(pair)?,
                    None => self.write(layout::attachment_row(id, key), None),
                }
            }
            if keys.len() < limit {
                self.set_lease(id, None);
                return Ok(Outcome::Done);
            }
        }
    }

    /// Reads the current versions of keys together, if the cache does not have them.
    pub(super) async fn prefetch(&mut self, keys: &[Bytes]) -> Result<()> {
        let missing = self.view.take_cached(&mut self.state.lock().cache, keys);
        let rows: Vec<Bytes> = missing.iter().map(|key| layout::pair_row(key)).collect();
        let found = self.view.stored(&rows).await?;
        self.view.take_stored(missing, &found)
    }
}
