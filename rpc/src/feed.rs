//! The rules that both ends of the change feed share: the timing of a session, and how the keys of a
//! watch map to regions. `proto/feedpb.proto` has the messages.

use std::time::Duration;

use bytes::Bytes;
use esker_model::limits::KEYS_TOP;
use esker_model::{KeyRange, Region, memcomparable};
use futures_util::future::BoxFuture;
use tonic::Status;

use crate::admission::responses::ResponsePermit;
use crate::proto::feedpb::{FeedRequest, FeedResponse};

/// How long a poll waits for changes.
pub const POLL_WAIT: Duration = Duration::from_secs(1);

/// A store drops a session that has made no request for this long.
pub const SESSION_TIMEOUT: Duration = Duration::from_secs(15);

/// The future of a step's response, with the permit that the response holds until its client has it.
pub type FeedFuture = BoxFuture<'static, Result<(FeedResponse, ResponsePermit), Status>>;

/// The kind of the keys that a watch covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keys {
    Raw,
    Transactional,
}

impl Keys {
    /// The kind that a request names.
    pub fn of(request: &FeedRequest) -> Keys {
        if request.is_raw { Keys::Raw } else { Keys::Transactional }
    }

    /// The form of a client's key that is compared with the bounds of regions.
    pub fn stored(self, key: &Bytes) -> Bytes {
        match self {
            Keys::Raw => key.clone(),
            Keys::Transactional => memcomparable::encode(key),
        }
    }

    /// The form of a client's range that is compared with the bounds of regions.
    pub fn stored_range(self, range: &KeyRange) -> KeyRange {
        KeyRange::new(self.stored(range.start()), range.end().map(|end| self.stored(end)))
            .expect("stored keys sort as their clients' keys do")
    }

    /// The smallest client key whose stored form is at least `bound`; `None` if there is none.
    pub fn first_from(self, bound: &[u8]) -> Option<Bytes> {
        (bound < &KEYS_TOP[..]).then(|| match self {
            Keys::Raw => Bytes::copy_from_slice(bound),
            Keys::Transactional => memcomparable::first_key_from(bound),
        })
    }

    /// The smallest client key that lies after the region; `None` if there is none.
    pub fn end_of(self, region: &Region) -> Option<Bytes> {
        self.first_from(region.range.end()?)
    }
}
