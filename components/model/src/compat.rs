//! Deprecated fields that regions and peers had when clients got them as protocol messages.
//!
//! [`Region`] and [`Peer`] are exhaustive and cannot get these fields back. They dereference to
//! them instead, so `region.start_key` and `peer.store_id` can still be read.

#![allow(deprecated)]

use std::mem::offset_of;
use std::ops::Deref;

use bytes::Bytes;

use crate::{Peer, PeerId, Region, Role, StoreId};

/// The bounds of a [`Region`] as the protocol has them.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct RegionFields {
    /// The region's first key.
    #[deprecated(since = "0.2.0", note = "use `range.start()`")]
    pub start_key: Bytes,
    /// The first key above the region; empty if there is none.
    #[deprecated(since = "0.2.0", note = "use `range.end()`")]
    pub end_key: Bytes,
}

impl RegionFields {
    pub(crate) const fn new(start_key: Bytes, end_key: Bytes) -> Self {
        RegionFields { start_key, end_key }
    }

    pub(crate) fn start(&self) -> &Bytes {
        &self.start_key
    }

    pub(crate) fn end(&self) -> Option<&Bytes> {
        (!self.end_key.is_empty()).then_some(&self.end_key)
    }
}

impl Deref for Region {
    type Target = RegionFields;

    fn deref(&self) -> &RegionFields {
        &self.range.0
    }
}

/// A [`Peer`] under the protocol's field names.
#[repr(C)]
#[non_exhaustive]
pub struct PeerFields {
    _id: PeerId,
    /// The store that holds the replica.
    #[deprecated(since = "0.2.0", note = "use `store`")]
    pub store_id: u64,
    _role: Role,
    /// Whether the replica is a witness.
    #[deprecated(since = "0.2.0", note = "use `witness`")]
    pub is_witness: bool,
}

const _: () = {
    assert!(size_of::<Peer>() == size_of::<PeerFields>());
    assert!(align_of::<Peer>() == align_of::<PeerFields>());
    assert!(size_of::<StoreId>() == size_of::<u64>());
    assert!(offset_of!(Peer, id) == offset_of!(PeerFields, _id));
    assert!(offset_of!(Peer, store.0) == offset_of!(PeerFields, store_id));
    assert!(offset_of!(Peer, role) == offset_of!(PeerFields, _role));
    assert!(offset_of!(Peer, witness) == offset_of!(PeerFields, is_witness));
};

impl Deref for Peer {
    type Target = PeerFields;

    fn deref(&self) -> &PeerFields {
        // SAFETY: both types have fields of the same types at the same offsets, as asserted above.
        unsafe { &*std::ptr::from_ref(self).cast::<PeerFields>() }
    }
}
