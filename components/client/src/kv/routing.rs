//! The translation between callers' keys and the stored keys that bound regions.
//!
//! Transactional keys, and raw keys in a keyspace, are stored in memcomparable form. A region's
//! boundary need not be such a form, because plain raw keys share the regions.

use std::borrow::Cow;

use bytes::Bytes;
use esker_model::limits::KEYS_TOP;
use esker_model::{KeyRange, memcomparable};

use super::request::Form;
use super::{KvClient, RegionRequest, Route};

impl KvClient {
    fn encodes<R: RegionRequest>(&self) -> bool {
        match R::FORM {
            Form::Transactional => true,
            Form::Raw => self.keyspace.is_some(),
            Form::Stored => false,
        }
    }

    /// The form of a request's key that is compared with the bounds of regions.
    pub(crate) fn routing_key<'a, R: RegionRequest>(&self, key: &'a Bytes) -> Cow<'a, Bytes> {
        if self.encodes::<R>() {
            Cow::Owned(memcomparable::encode(key))
        } else {
            Cow::Borrowed(key)
        }
    }

    /// A routing key above all keys of a request, for [`At::Below`](super::At::Below).
    pub(super) fn routing_end<R: RegionRequest>(&self) -> Bytes {
        if self.encodes::<R>() { Bytes::from_static(&KEYS_TOP) } else { Bytes::new() }
    }

    /// The least key whose routing key is not below a region's boundary, if there is one.
    pub(super) fn first_key_from<R: RegionRequest>(&self, boundary: &Bytes) -> Option<Bytes> {
        if !self.encodes::<R>() {
            return Some(boundary.clone());
        }
        (boundary[..] < KEYS_TOP[..]).then(|| memcomparable::first_key_from(boundary))
    }

    /// The keys of a request that a region holds, if there are any.
    pub(crate) fn keys_in<R: RegionRequest>(&self, route: &Route) -> Option<KeyRange> {
        let region = &route.region.range;
        let end = region.end().and_then(|end| self.first_key_from::<R>(end));
        KeyRange::new(self.first_key_from::<R>(region.start())?, end).ok()
    }
}
