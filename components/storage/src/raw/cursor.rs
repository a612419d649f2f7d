//! A cursor over the raw pairs of a range in one region, which can resume in another time slice.
//!
//! A range may extend beyond the region. The cursor covers the part inside, and the client
//! continues with the next region. That is safe only if the scan *begins* inside the region.
//! Otherwise the region's keys are not the first keys of the range, so the scan is refused.

use bytes::Bytes;
use esker_common::text::display_key;
use esker_engine::Cf;
use esker_model::limits::KEYS_TOP;
use esker_model::{KeyRange, Region, memcomparable};
use esker_raftstore::raw_value::StoredValue;
use esker_raftstore::{RegionIter, RegionSnapshot, RequestError, ScanMode};
use esker_rpc::convert::{bound, end_key};
use esker_rpc::feed::Keys;

use super::malformed;
use crate::StorageError;
use crate::keys::KeyLayout;
use crate::ownership::{Admission, ForeignRange};
use crate::reads::TimeSlice;
use crate::time::is_live;

/// The requested range in stored form, or `None` if it is empty.
pub(super) fn requested_range(layout: KeyLayout, lower: &Bytes, upper: &Bytes) -> Option<KeyRange> {
    KeyRange::new(layout.bound(lower), bound(layout.bound(upper))).ok()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Forward,
    Backward,
}

/// A position in a range of stored pairs.
pub(super) struct Cursor {
    cf: Cf,
    range: KeyRange,
    direction: Direction,
    mode: ScanMode,
    iter: RegionIter,
    /// The ranges of other owners, which the cursor skips, in order.
    foreign: Vec<ForeignRange>,
}

impl Cursor {
    /// Positions a cursor at the first pair, or at the last one for a reverse scan. Returns `None`
    /// if no part of the range lies in the region.
    ///
    /// # Errors
    /// If the scan does not begin in the region.
    pub fn begin(
        view: &RegionSnapshot,
        cf: Cf,
        range: KeyRange,
        direction: Direction,
        mode: ScanMode,
        admission: Option<&Admission>,
    ) -> Result<Option<Cursor>, StorageError> {
        match direction {
            Direction::Forward => begins_in(&range, view.descriptor())?,
            Direction::Backward => ends_in(&range, view.descriptor())?,
        }
        let Some(mut iter) = view.iter(cf, &range, mode) else { return Ok(None) };
        match direction {
            Direction::Forward => iter.seek_to_first(),
            Direction::Backward => iter.seek_to_last(),
        }
        let foreign = admission.map(|it| it.foreign_ranges(Keys::Raw, &range)).unwrap_or_default();
        Ok(Some(Cursor { cf, range, direction, mode, iter, foreign }))
    }

    /// Resumes in the scan mode of a new time slice.
    pub fn resume(&mut self, view: &RegionSnapshot, mode: ScanMode) -> Result<(), StorageError> {
        if self.mode == mode || !self.iter.valid()? {
            return Ok(());
        }
        let Some(mut iter) = view.iter(self.cf, &self.range, mode) else { return Ok(()) };
        match self.direction {
            Direction::Forward => iter.seek(self.iter.key()),
            Direction::Backward => iter.seek_for_prev(self.iter.key()),
        }
        (self.iter, self.mode) = (iter, mode);
        Ok(())
    }

    /// Calls `visit` with each live pair, until it returns false. Returns whether the cursor is
    /// done. If not, it continues in the next time slice.
    pub fn run_slice(
        &mut self,
        slice: &mut TimeSlice,
        now_s: Option<u64>,
        mut visit: impl FnMut(&mut TimeSlice, &[u8], &[u8]) -> Result<bool, StorageError>,
    ) -> Result<bool, StorageError> {
        let mut bytes = 0;
        while self.iter.valid()? {
            if slice.charge(bytes) {
                return Ok(false);
            }
            let (key, stored) = (self.iter.key(), self.iter.value());
            bytes = key.len() + stored.len();
            let above = self.foreign.partition_point(|other| other.range.start()[..] <= *key);
            if let Some(other) = self.foreign[..above].last().filter(|it| it.range.contains(key))
                && (!other.is_shared || memcomparable::is_encoded(key))
            {
                match (self.direction, other.range.end().filter(|_| !other.is_shared)) {
                    (Direction::Forward, Some(end)) => self.iter.seek(end),
                    (Direction::Forward, None) => self.iter.next(),
                    // Jump to the start of the foreign range. From its first key, one step back
                    // leaves it.
                    (Direction::Backward, Some(_)) if *key != other.range.start()[..] => {
                        self.iter.seek_for_prev(other.range.start());
                    }
                    (Direction::Backward, _) => self.iter.prev(),
                }
                continue;
            }
            let found = StoredValue::read(stored).map_err(|error| malformed(error, key))?;
            if !is_live(found.expires_at, now_s)? {
                slice.pass_expired();
            } else if !visit(slice, key, found.value)? {
                return Ok(true);
            }
            match self.direction {
                Direction::Forward => self.iter.next(),
                Direction::Backward => self.iter.prev(),
            }
        }
        Ok(true)
    }
}

/// Checks that a forward scan begins in the region.
fn begins_in(range: &KeyRange, region: &Region) -> Result<(), StorageError> {
    if region.contains(range.start()) {
        Ok(())
    } else {
        Err(key_not_in_region(region, range.start()))
    }
}

/// Checks that a reverse scan begins in the region.
fn ends_in(range: &KeyRange, region: &Region) -> Result<(), StorageError> {
    let ends_above = match (range.end(), region.range.end()) {
        (_, None) => false,
        (None, Some(_)) => !holds_the_last_key(region),
        (Some(upper), Some(end)) => upper > end,
    };
    if ends_above {
        // This is not a region error: the client's view of the region is correct, so it would only
        // repeat the request.
        return Err(StorageError::Refused(format!(
            "a reverse scan from above region {}, which ends at {}: such a scan begins in the \
             region that holds its upper bound; where the client cannot do that, keep to \
             ranges within one region, or scan forward",
            region.id,
            display_key(&end_key(&region.range))
        )));
    }
    match range.end() {
        Some(upper) if upper <= region.range.start() => Err(key_not_in_region(region, upper)),
        _ => Ok(()),
    }
}

/// Whether this region holds the last key: no key can be in a later region.
pub(super) fn holds_the_last_key(region: &Region) -> bool {
    region.range.end().is_none_or(|end| **end == KEYS_TOP)
}

/// The error for a client whose view of the region is outdated.
fn key_not_in_region(region: &Region, key: &Bytes) -> StorageError {
    RequestError::KeyNotInRegion {
        region: region.id,
        key: key.clone(),
        range: region.range.clone(),
    }
    .into()
}
