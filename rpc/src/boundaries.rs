//! Region boundaries as clients see them. `docs/reference/protocol.md` has the details.
//!
//! A stored boundary is any byte string. Clients of transactions and of keyspaces decode every boundary that
//! they get as a memcomparable key. They get regions from [`rounded`] alone, which rounds each boundary up to the
//! next encoded key. That assigns every encoded key to the same region as the stored boundary does.
//!
//! Placement can only infer from a lookup's key which kind of client asks, so a raw client may get a rounded
//! region too. Rounding does move raw keys. So a rounded region is marked in a field that every client sends
//! back, the peer, and the store recognizes the request by it: see [`Route`].

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use esker_model::memcomparable::{ceiling, is_encoded};
use esker_model::{KeyRange, Peer, Region, Role, StoreId};

use crate::procedures::{Reply, Request, with_procedures};
use crate::proto::kvrpcpb::Context;
use crate::proto::{errorpb, metapb};
use crate::service::ScanQuirk;

/// The `caller_component` of Esker's own client, which handles stored boundaries and always gets them.
pub const OWN_CLIENT: &str = "esker";

/// Whether every client can decode the boundaries of a range as they are stored.
pub fn is_decodable(range: &KeyRange) -> bool {
    (range.start().is_empty() || is_encoded(range.start()))
        && range.end().is_none_or(|end| is_encoded(end))
}

/// A region as clients that decode boundaries see it; `None` if it can hold no encoded key.
///
/// For client-java, `java_leader` is the leader's store. That client finds followers and learners by their roles,
/// so the peers on other stores keep theirs. Their mark is the witness flag, which it does not know and sends back.
pub fn rounded(region: &Region, java_leader: Option<StoreId>) -> Option<Cow<'_, Region>> {
    let stored = &region.range;
    let range =
        KeyRange::new(ceiling(stored.start()), stored.end().map(|end| ceiling(end))).ok()?;
    if is_decodable(stored) {
        return Some(Cow::Borrowed(region));
    }
    let range = if stored.start().is_empty() { range.spanning(stored) } else { range };
    let mark = |peer: &Peer| match java_leader {
        Some(leader) if leader != peer.store => Peer { witness: true, ..*peer },
        _ => marked(*peer),
    };
    let peers = region.peers.iter().map(mark).collect();
    Some(Cow::Owned(Region { range, peers, ..region.clone() }))
}

/// A peer of a rounded region. A voter gets another role that votes, which makes no difference to a client and
/// which every release of Esker accepts.
fn marked(peer: Peer) -> Peer {
    let role = match peer.role {
        Role::Voter | Role::DemotingVoter if !peer.witness => Role::IncomingVoter,
        Role::IncomingVoter if !peer.witness => Role::DemotingVoter,
        role => role,
    };
    Peer { role, ..peer }
}

/// The boundaries that the sender of a request has cached for its region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// The stored boundaries.
    Stored,
    /// The boundaries of [`rounded`].
    Rounded,
    /// Either kind. The request names another epoch, in which its peer may really have had the marked
    /// role.
    Unknown,
    /// Either kind. The request names a learner or a witness, which has no mark. Such a peer never
    /// serves requests that need a leader.
    Unmarked,
}

impl Route {
    /// Whether a request's route can be anything but [`Route::Stored`]. It does not read the region.
    pub fn may_be_rounded(context: &Context) -> bool {
        context.peer.is_some_and(|peer| peer.role() != metapb::PeerRole::Voter || peer.is_witness)
    }

    /// The route of a request to a region, as the store has the region now.
    pub fn of(context: &Context, region: &Region) -> Route {
        let Some(asked) = context.peer.filter(|_| Route::may_be_rounded(context)) else {
            return Route::Stored;
        };
        let epoch = context.region_epoch.unwrap_or_default();
        if epoch.version == region.epoch.version && is_decodable(&region.range) {
            return Route::Stored;
        }
        if epoch != region.epoch.into() {
            return Route::Unknown;
        }
        match region.peers.iter().find(|peer| peer.id.0 == asked.id) {
            Some(peer) if peer.role != asked.role().into() => Route::Rounded,
            Some(peer) if asked.is_witness && !peer.witness => Route::Rounded,
            Some(peer) if peer.role == Role::Learner || peer.witness => Route::Unmarked,
            _ => Route::Stored,
        }
    }

    /// Keeps the mark on a client's route when an error names another leader. Clients take that peer from the
    /// error, or from their own list, where it may be unmarked. So a raw client is sent to placement instead.
    pub fn keep_in(self, error: &mut errorpb::Error, is_raw: bool) {
        let Some(errorpb::NotLeader { leader, .. }) = &mut error.not_leader else { return };
        match self {
            Route::Stored => {}
            Route::Rounded if !is_raw => {
                *leader = leader.and_then(|peer| Some(marked(peer.try_into().ok()?).into()));
            }
            Route::Rounded | Route::Unknown | Route::Unmarked => *leader = None,
        }
    }
}

/// Rewrites a store's reply for a client that decodes boundaries, so that it has only boundaries that
/// decode.
pub fn round_reply(reply: &mut Reply, quirk: ScanQuirk) {
    if let Reply::SplitRegion(response) = reply {
        let stored = std::mem::take(&mut response.regions);
        for region in stored.into_iter().filter_map(|one| Region::try_from(one).ok()) {
            response.regions.extend(rounded(&region, None).as_deref().map(metapb::Region::from));
        }
        response.left = response.regions.first().cloned().map(Box::new);
        response.right = response.regions.last().cloned().map(Box::new);
    }
    let Some(error) = region_error(reply) else { return };
    if let Some(mismatch) = &mut error.epoch_not_match {
        // Clients cache these regions, and some route raw keys by the same cache. They get rounded regions from
        // placement alone, which knows the client and so which peers to mark.
        let had_regions = !mismatch.current_regions.is_empty();
        mismatch.current_regions.retain(|region| {
            let stored = Region::try_from(region.clone());
            stored.is_ok_and(|stored| matches!(rounded(&stored, None), Some(Cow::Borrowed(_))))
        });
        // After a mismatch without regions, `tikv-client` uses up its retries without a pause.
        if had_regions && mismatch.current_regions.is_empty() && quirk != ScanQuirk::Walks {
            error.epoch_not_match = None;
            error.region_not_found = Some(errorpb::RegionNotFound::default());
        }
    }
    if let Some(outside) = &mut error.key_not_in_region {
        for bound in [&mut outside.start_key, &mut outside.end_key] {
            if !bound.is_empty() {
                *bound = ceiling(bound);
            }
        }
    }
}

/// The kinds of keys that a connection has looked up in placement.
#[derive(Debug, Default)]
pub struct LookupHistory {
    encoded: AtomicBool,
    raw: AtomicBool,
}

impl LookupHistory {
    /// Records the key of a lookup.
    pub fn record(&self, key: &[u8]) {
        let kind = if is_encoded(key) { &self.encoded } else { &self.raw };
        kind.store(true, Relaxed);
    }

    /// Whether it has looked up a key that only a raw client sends.
    pub fn has_raw(&self) -> bool {
        self.raw.load(Relaxed)
    }

    /// Whether it has looked up keys, and all of them were encoded.
    pub fn is_all_encoded(&self) -> bool {
        self.encoded.load(Relaxed) && !self.has_raw()
    }
}

/// Builds the reply that refuses a request of any procedure with a region error.
pub fn refusal(request: &Request, error: errorpb::Error) -> Reply {
    request.region_error()(error)
}

macro_rules! accessors {
    ($($group:ident { $($name:ident($request:ident) -> $response:ident = $method:ident,)* })*) => {
        /// The context of any request.
        pub fn context(request: &Request) -> Option<&Context> {
            match request {
                $($(Request::$name(request) => request.context.as_ref(),)*)*
            }
        }

        /// The context of any request, to be changed.
        pub fn context_mut(request: &mut Request) -> Option<&mut Context> {
            match request {
                $($(Request::$name(request) => request.context.as_mut(),)*)*
            }
        }

        /// The region error of any reply.
        pub fn region_error(reply: &mut Reply) -> Option<&mut errorpb::Error> {
            match reply {
                $($(Reply::$name(response) => response.region_error.as_deref_mut(),)*)*
            }
        }
    };
}

with_procedures!(accessors);
