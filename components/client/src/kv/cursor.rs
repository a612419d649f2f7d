//! The position of a scan among the regions.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use esker_model::KeyRange;
use esker_rpc::convert::end_key;

use super::{At, KvClient, RegionRequest, Route, WriteState};
use crate::error::ClientError;
use crate::range::rest_after;

/// Walks a range forward or backward, one request to one region at a time.
pub(crate) struct Cursor {
    /// The keys that have not been passed.
    pub(crate) left: Option<KeyRange>,
    reverse: bool,
    /// In a backward scan, the start of the region that was just passed. A region's boundary need not be
    /// the routing key of any key, so the end of `left` could lead to the same region again.
    boundary: Option<Bytes>,
}

impl Cursor {
    pub(crate) fn new(range: impl Into<Option<KeyRange>>, reverse: bool) -> Self {
        Cursor { left: range.into(), reverse, boundary: None }
    }

    /// Sends the request that `make` builds from the remaining keys to the region at the cursor. Returns
    /// `None` at the end of the range.
    pub(crate) async fn next_page<R: RegionRequest>(
        &self,
        kv: &KvClient,
        make: impl Fn(&KeyRange, &Route) -> R,
    ) -> Result<Option<(Arc<Route>, R::Response)>, ClientError> {
        let Some(left) = &self.left else { return Ok(None) };
        let (at, key) =
            if self.reverse { (At::Below, end_key(left)) } else { (At::Key, left.start().clone()) };
        let routing_key = match &self.boundary {
            Some(boundary) => Cow::Borrowed(boundary),
            None if self.reverse && key.is_empty() => Cow::Owned(kv.stored_end(R::FORM)),
            None => kv.routing_key::<R>(&key),
        };
        let (make, mut write_state) = (|route: &Route| make(left, route), WriteState::default());
        kv.call_region_with_state(at, &routing_key, &key, make, &mut write_state).await.map(Some)
    }

    /// The lower bound of the remaining keys, which errors name.
    pub(crate) fn start(&self) -> &[u8] {
        self.left.as_ref().map_or(&[], |left| left.start())
    }

    /// Advances past a key that was returned.
    pub(crate) fn pass_key(&mut self, key: &Bytes) {
        self.left = self.left.take().and_then(|left| rest_after(&left, key, self.reverse));
        self.boundary = None;
    }

    /// Advances past a region that has no more keys.
    pub(crate) fn pass_region<R: RegionRequest>(&mut self, kv: &KvClient, route: &Route) {
        let beyond = if self.reverse {
            let start = self.boundary.insert(route.region.range.start().clone());
            KeyRange::new(Bytes::new(), kv.first_key_from(R::FORM, start)).ok()
        } else {
            kv.first_key_after(R::FORM, route).map(KeyRange::from)
        };
        self.left = self.left.take().and_then(|left| left.intersection(&beyond?));
    }
}

/// The `start_key` and `end_key` of a scan request. A backward scan starts at the upper bound.
pub(crate) fn scan_bounds(range: &KeyRange, reverse: bool) -> (Bytes, Bytes) {
    let (lower, upper) = (range.start().clone(), end_key(range));
    if reverse { (upper, lower) } else { (lower, upper) }
}
