//! The reasons for refusing a message from another store.

use esker_model::{PeerId, StoreId};
use esker_raft::{DecodeError, LogIndex};
use esker_rpc::convert::Malformed;

/// Why a message is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ValidationError {
    #[error("it has no {0}")]
    Missing(&'static str),
    #[error("its {what} cannot be {value}")]
    Impossible { what: &'static str, value: u64 },
    #[error("it has a key or value of {size} bytes, but the limit is {limit}")]
    TooLarge { size: usize, limit: usize },
    #[error("its snapshot: {0}")]
    Snapshot(String),
    #[error("{0} contradict each other")]
    Contradiction(&'static str),
    #[error("{0}")]
    Malformed(#[from] Malformed),
    #[error("it is for store {0}; is an address used twice?")]
    OtherStore(StoreId),
    #[error("it names store {said} as its sender and comes from store {from}")]
    OtherSender { said: StoreId, from: StoreId },
    #[error("{0}")]
    Decode(#[from] DecodeError),
    #[error("it cannot be read: {0}")]
    Encoding(String),
    #[error("entry {index}: {why}")]
    Entry { index: LogIndex, why: String },
    #[error(
        "entry {index} has format {found}, and this version reads format {known}; use a newer esker"
    )]
    Format { index: LogIndex, found: u32, known: u32 },
    #[error("store {0} is not one that this cluster knows, nor a member of the region")]
    UnknownStore(StoreId),
    #[error("peer {0} is not a member of the region")]
    NotAMember(PeerId),
    #[error("its keys are not in the region")]
    OutsideOfRegion,
    #[error("too many regions on this store are waiting for a snapshot")]
    TooManyEmpty,
    #[error(
        "store {store} receives {limit} snapshots at the same time, whatever `store-incoming-replicas` says, and this \
         one waits for its turn"
    )]
    TooManySnapshots { store: StoreId, limit: usize },
}
