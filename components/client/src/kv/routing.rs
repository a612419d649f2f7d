//! The translation between callers' keys and the stored keys that bound regions.
//!
//! Transactional keys, and raw keys in a keyspace, are stored in memcomparable form, after the
//! keyspace's prefix. A region's boundary need not be such a form, because plain raw keys share the
//! regions.

use std::borrow::Cow;

use bytes::Bytes;
use esker_model::limits::KEYS_TOP;
use esker_model::{KeyRange, memcomparable};

use super::request::Form;
use super::{KvClient, RegionRequest, Route};

impl KvClient {
    fn encodes(&self, form: Form) -> bool {
        match form {
            Form::Transactional => true,
            Form::Raw => self.keyspace.is_some(),
            Form::Stored => false,
        }
    }

    /// A caller's key as it is compared with the bounds of regions.
    pub(crate) fn stored_key<'a>(&self, form: Form, key: &'a Bytes) -> Cow<'a, Bytes> {
        match self.prefix(form) {
            Some(prefix) => Cow::Owned(memcomparable::encode(&prefix.add(key))),
            None if self.encodes(form) => Cow::Owned(memcomparable::encode(key)),
            None => Cow::Borrowed(key),
        }
    }

    /// The [stored form](Self::stored_key) of a request's key.
    pub(crate) fn routing_key<'a, R: RegionRequest>(&self, key: &'a Bytes) -> Cow<'a, Bytes> {
        self.stored_key(R::FORM, key)
    }

    /// A stored key above all of the caller's keys, for [`At::Below`](super::At::Below).
    pub(super) fn stored_end(&self, form: Form) -> Bytes {
        match self.prefix(form) {
            Some(prefix) => memcomparable::encode(&prefix.end()),
            None if self.encodes(form) => Bytes::from_static(&KEYS_TOP),
            None => Bytes::new(),
        }
    }

    /// The caller's least key whose stored form is not below a region's boundary, if there is one.
    pub(crate) fn first_key_from(&self, form: Form, boundary: &Bytes) -> Option<Bytes> {
        if !self.encodes(form) {
            return Some(boundary.clone());
        }
        let key = (boundary[..] < KEYS_TOP[..]).then(|| memcomparable::first_key_from(boundary))?;
        match self.prefix(form) {
            Some(prefix) => prefix.first_key_from(&key),
            None => Some(key),
        }
    }

    /// The caller's least key after a region, if there is one.
    pub(crate) fn first_key_after(&self, form: Form, route: &Route) -> Option<Bytes> {
        self.first_key_from(form, route.region.range.end()?)
    }

    /// The keys of a request that a region holds, if there are any.
    pub(crate) fn keys_in<R: RegionRequest>(&self, route: &Route) -> Option<KeyRange> {
        let start = self.first_key_from(R::FORM, route.region.range.start())?;
        KeyRange::new(start, self.first_key_after(R::FORM, route)).ok()
    }
}
