//! Validation of a snapshot: the region that it describes, and the pairs that it carries.

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::limits::MAX_COMMAND_BYTES;
use esker_model::{KeyRange, Region};
use esker_raft::{LogIndex, SnapshotMeta};

use super::{ValidationError, check_key};
use crate::apply::decode_snapshot;
use crate::region::configuration;

/// Validates a snapshot's region descriptor, which this store would adopt. Returns it, and whether
/// the snapshot is for a witness.
pub(super) fn check_region(
    data: Bytes,
    meta: &SnapshotMeta,
) -> Result<(Region, bool), ValidationError> {
    let (region, carried) = decode_snapshot(data).map_err(ValidationError::Snapshot)?;
    if region.peers.is_empty() {
        return Err(ValidationError::Impossible { what: "number of peers", value: 0 });
    }
    // They must agree, because a restart derives the group's configuration from the descriptor.
    if configuration(&region) != meta.configuration || meta.configuration.validate().is_err() {
        return Err(ValidationError::Contradiction("the members of the region and of the group"));
    }
    let is_for_witness = carried.shaped != 0;
    if is_for_witness && !(meta.index.0..=LogIndex::MAX.0).contains(&carried.shaped) {
        return Err(ValidationError::Impossible {
            what: "entry of its region",
            value: carried.shaped,
        });
    }
    Ok((region, is_for_witness))
}

/// Checks that a snapshot's pairs are valid for its region, and arrive in order.
#[derive(Debug, Default)]
pub(crate) struct PairCheck {
    range: KeyRange,
    last: Option<(Cf, Bytes)>,
}

impl PairCheck {
    pub fn within(range: KeyRange) -> PairCheck {
        PairCheck { range, last: None }
    }

    /// Checks the next pair.
    ///
    /// # Errors
    /// If the pair is too large, outside the region, or out of order.
    pub fn next(&mut self, cf: Cf, key: &Bytes, value: &[u8]) -> Result<(), ValidationError> {
        check_key(key)?;
        if value.len() > MAX_COMMAND_BYTES {
            return Err(ValidationError::TooLarge { size: value.len(), limit: MAX_COMMAND_BYTES });
        }
        if key.is_empty() || !self.range.contains(key) {
            return Err(ValidationError::OutsideOfRegion);
        }
        let follows = match &self.last {
            Some((last_cf, last)) => cf > *last_cf || (cf == *last_cf && *key > *last),
            None => true,
        };
        if cf == Cf::Meta || !follows {
            return Err(ValidationError::Contradiction("the order of its pairs"));
        }
        self.last = Some((cf, key.clone()));
        Ok(())
    }
}
