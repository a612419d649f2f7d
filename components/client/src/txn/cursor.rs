//! The cursor of a transactional scan across regions.
//!
//! The bounds of regions are compared with the memcomparable forms of keys. A bound need not be
//! such a form itself, because raw keys share the regions. So a cursor keeps both: the key at which
//! the scan continues, and the routing key by which it finds the region.

use std::sync::Arc;

use bytes::Bytes;
use esker_model::limits::KEYS_TOP;
use esker_model::memcomparable::{encode, first_key_from};

use crate::error::ClientError;
use crate::kv::{At, KvClient, RegionRequest, Route, WriteState, after, check_range};

pub(super) struct ScanCursor {
    /// In a forward scan, the next key that may be returned. In a reverse scan, the exclusive upper
    /// bound, or empty for none.
    pub(super) cursor: Bytes,
    /// In a forward scan, the exclusive upper bound, or empty for none. In a reverse scan, the
    /// inclusive lower bound.
    pub(super) end: Bytes,
    pub(super) reverse: bool,
    /// `None` when there are no more regions.
    routing_key: Option<Bytes>,
}

impl ScanCursor {
    pub(super) fn new(cursor: Bytes, end: Bytes, reverse: bool) -> Self {
        let routing_key = if reverse && cursor.is_empty() {
            Bytes::from_static(&KEYS_TOP)
        } else {
            encode(&cursor)
        };
        ScanCursor { cursor, end, reverse, routing_key: Some(routing_key) }
    }

    /// A cursor for a caller's bounds, which must not run against the direction of the scan.
    pub(super) fn checked(from: Bytes, to: Bytes, reverse: bool) -> Result<Self, ClientError> {
        let (lower, upper) = if reverse { (&to, &from) } else { (&from, &to) };
        check_range(lower, upper)?;
        Ok(ScanCursor::new(from, to, reverse))
    }

    /// Fetches the next page from the region at the cursor. Returns `None` at the end of the range.
    pub(super) async fn next_page<R: RegionRequest>(
        &self,
        kv: &KvClient,
        make: impl Fn() -> R,
    ) -> Result<Option<(Arc<Route>, R::Response)>, ClientError> {
        let (at, has_keys) = if self.reverse {
            (At::Below, self.cursor.is_empty() || self.cursor > self.end)
        } else {
            (At::Key, self.end.is_empty() || self.cursor < self.end)
        };
        let Some(routing_key) = self.routing_key.as_ref().filter(|_| has_keys) else {
            return Ok(None);
        };
        kv.call_region_with_state(
            at,
            routing_key,
            &self.cursor,
            |_| make(),
            &mut WriteState::default(),
        )
        .await
        .map(Some)
    }

    /// Advances past a key that was returned.
    pub(super) fn pass_key(&mut self, key: &Bytes) {
        self.cursor = if self.reverse { key.clone() } else { after(key) };
        self.routing_key = Some(encode(&self.cursor));
    }

    /// Advances past a region that has no more keys.
    pub(super) fn pass_region(&mut self, route: &Route) {
        let range = &route.region.range;
        let bound = if self.reverse { Some(range.start()) } else { range.end() };
        let bound = bound.filter(|bound| bound[..] < KEYS_TOP[..]);
        self.cursor = bound.map(|bound| first_key_from(bound)).unwrap_or_default();
        self.routing_key = if self.reverse {
            // An empty cursor would mean the last key again.
            bound.filter(|_| !self.cursor.is_empty()).cloned()
        } else {
            bound.map(|_| encode(&self.cursor))
        };
    }
}
