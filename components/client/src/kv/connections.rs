//! The pool of connections to stores in other processes.
//!
//! No request waits for an unreachable store. Its regions have peers on other stores, which know
//! when they have elected a new leader. Placement knows whether the store has moved, but may be
//! electing a leader itself. So a broken connection is reopened in the background while requests go
//! elsewhere.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use esker_model::StoreId;
use esker_rpc::admission::responses::MAX_RESPONSE_MESSAGE_BYTES;
use esker_rpc::channel::Activity;
use esker_rpc::procedures::{Batched, BatchedReply};
use esker_rpc::proto::metapb::StoreState;
use esker_rpc::proto::pdpb::ErrorType;
use esker_rpc::proto::tikvpb::BatchCommandsEmptyRequest;
use esker_rpc::proto::tikvpb::tikv_client::TikvClient;
use esker_rpc::server::{MAX_MESSAGE_BYTES, is_from_other_cluster, set_recipient};
use esker_rpc::service::{Reply, Request};
use fnv::FnvHashMap;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use tonic::Code;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;

use super::batch::BatchStream;
use super::deadline::Timeout;
use super::send_error::SendError;
use crate::error::ClientError;
use crate::placement::PlacementClient;

/// The shortest interval between attempts to reconnect to an unreachable store.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(100);

/// A connection and the stream on it.
pub(super) struct Connection {
    address: String,
    channel: Channel,
    batch: BatchStream,
    deduplicates_writes: bool,
}

impl Connection {
    /// The channel, for calls of other services.
    pub(super) fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// Whether the store responded that its regions deduplicate tagged writes.
    pub(super) fn deduplicates_writes(&self) -> bool {
        self.deduplicates_writes
    }

    /// Sends a request and waits for its response; `None` if the timeout passes first. `seen` is set
    /// once the store may have seen the request.
    pub(super) fn send<'a>(
        &'a self,
        request: Request,
        seen: &'a AtomicBool,
        timeout: Timeout,
    ) -> impl Future<Output = Option<Result<Reply, SendError>>> + Send + 'a {
        // Boxed here, so that the future is small.
        let request = request.into_batched().map(Box::new);
        async move {
            let command = match request {
                Ok(command) => command,
                Err(request) => return Box::pin(self.send_alone(request, seen, timeout)).await,
            };
            let reply = self.batch.send(command, seen, timeout).await?;
            Some(reply.and_then(|reply| {
                Reply::of_batched(reply).ok_or_else(|| {
                    SendError::Unknown("the store's response is for another command".into())
                })
            }))
        }
    }

    /// Sends a request that `BatchCommands` cannot carry, as a call of its own.
    async fn send_alone(
        &self,
        request: Box<Request>,
        seen: &AtomicBool,
        timeout: Timeout,
    ) -> Option<Result<Reply, SendError>> {
        seen.store(true, Ordering::Relaxed);
        let activity = Activity::default();
        let mut client = TikvClient::new(activity.observe(self.channel.clone()))
            .max_decoding_message_size(MAX_RESPONSE_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        let outcome =
            timeout.wait(pin!(request.send_alone(&mut client)), || activity.last()).await?;
        Some(outcome.map_err(|status| SendError::of(&self.address, &status)))
    }
}

/// The connections, opened when first needed and again when they break.
pub(super) struct ConnectionPool {
    placement: PlacementClient,
    connections: RwLock<FnvHashMap<StoreId, Arc<Connection>>>,
    /// Held by the task that connects, so that a hundred requests make one connection to a store.
    connecting: tokio::sync::Mutex<HashMap<StoreId, Arc<tokio::sync::Mutex<()>>>>,
    lost: Mutex<HashMap<StoreId, Unreachable>>,
}

/// A store that could not be reached when it was last tried.
struct Unreachable {
    reason: String,
    /// When it is tried again; `None` while it is being tried.
    retry_at: Option<Instant>,
}

impl ConnectionPool {
    pub(super) fn new(placement: PlacementClient) -> Self {
        ConnectionPool {
            placement,
            connections: RwLock::default(),
            connecting: Default::default(),
            lost: Mutex::default(),
        }
    }

    /// The connection to a store. Callers wait only for the first attempt to connect, so a silent
    /// store delays them once.
    pub(super) async fn connection(
        self: &Arc<Self>,
        store: StoreId,
    ) -> Result<Arc<Connection>, SendError> {
        let known = || match self.open(store) {
            Some(connection) => Some(Ok(connection)),
            None => self.poll_unreachable(store).map(|reason| Err(SendError::NotSent(reason))),
        };
        if let Some(known) = known() {
            return known;
        }
        let gate = Arc::clone(self.connecting.lock().await.entry(store).or_default());
        let connecting = gate.lock_owned().await;
        if let Some(known) = known() {
            return known;
        }
        // The task continues when the caller gives up. Detecting a silent store takes longer than
        // one attempt of a request, so otherwise it would never be detected, and every caller would
        // wait.
        let stores = Arc::clone(self);
        let connected = tokio::spawn(async move {
            let connected = stores.connect(store).await;
            drop(connecting);
            connected
        });
        connected.await.unwrap_or_else(|ended| Err(SendError::NotSent(ended.to_string())))
    }

    /// Connects, and records the result.
    async fn connect(self: &Arc<Self>, store: StoreId) -> Result<Arc<Connection>, SendError> {
        let connected = self.try_to_connect(store).await;
        let mut lost = self.lost.lock();
        match &connected {
            Ok(connection) => {
                self.connections.write().insert(store, connection.clone());
                lost.remove(&store);
            }
            // These errors do not show that the store is unreachable, so the next request may try
            // again.
            Err(SendError::Final(_) | SendError::Refused(..)) if !lost.contains_key(&store) => {}
            Err(error) => {
                let retry_at = Some(Instant::now() + RECONNECT_INTERVAL);
                lost.insert(store, Unreachable { reason: error.reason(), retry_at });
            }
        }
        connected
    }

    async fn try_to_connect(&self, store: StoreId) -> Result<Arc<Connection>, SendError> {
        // Look the address up for every connection, because a store may have moved.
        let described = match self.placement.calls().locate_store(store).await {
            Ok(found) => found,
            // A region's peers may name a store before placement knows it.
            Err(
                error @ (ClientError::NoStore { .. }
                | ClientError::PlacementRefused { kind: ErrorType::EntryNotFound, .. }),
            ) => {
                return Err(SendError::NotSent(error.to_string()));
            }
            Err(error) => return Err(SendError::Final(error)),
        };
        if described.state() == StoreState::Tombstone {
            return Err(SendError::NotSent(format!("store {store} has left the cluster")));
        }
        let address = described.address;
        let dialled = self.placement.dialer().connect(&address).await;
        let channel =
            dialled.map_err(|reason| SendError::NotSent(format!("store {store} at {reason}")))?;
        let mut metadata = MetadataMap::new();
        set_recipient(&mut metadata, self.placement.cluster_id(), store);
        let batch = BatchStream::open(address.clone(), channel.clone(), metadata);
        let deduplicates_writes = deduplicates_writes(&batch).await.map_err(|reason| {
            let reason = format!("store {store} at {address}: {reason}");
            match batch.status() {
                Some(status) if status.code() == Code::PermissionDenied => {
                    self.placement.dialer().note_refusal(reason.clone());
                    SendError::Refused(reason, status.code())
                }
                Some(status) if is_from_other_cluster(status) => {
                    SendError::Refused(reason, status.code())
                }
                _ => SendError::NotSent(reason),
            }
        })?;
        Ok(Arc::new(Connection { address, channel, batch, deduplicates_writes }))
    }

    /// The connection to a store, if there is one that works.
    pub(super) fn open(&self, store: StoreId) -> Option<Arc<Connection>> {
        // The stream ends when the connection does, so its end stands for both.
        self.connections.read().get(&store).filter(|known| !known.batch.has_ended()).cloned()
    }

    /// Drops the connection to a store, which counts as unreachable until there is a new one.
    pub(super) fn disconnect(&self, store: StoreId, reason: String) {
        let mut lost = self.lost.lock();
        if self.connections.write().remove(&store).is_some() {
            let retry_at = Some(Instant::now() + RECONNECT_INTERVAL);
            lost.insert(store, Unreachable { reason, retry_at });
        }
    }

    /// Why a store is known to be unreachable, or `None` if it is not. Starts a reconnect in the
    /// background when one is due.
    pub(super) fn poll_unreachable(self: &Arc<Self>, store: StoreId) -> Option<String> {
        if self.open(store).is_some() {
            return None;
        }
        let mut lost = self.lost.lock();
        let known = match lost.entry(store) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                let ended = self.connections.read().get(&store)?.batch.ended()?;
                let (reason, retry_at) =
                    (format!("store {store} at {ended}"), Some(Instant::now()));
                unknown.insert(Unreachable { reason, retry_at })
            }
        };
        if known.retry_at.is_some_and(|at| at <= Instant::now()) {
            known.retry_at = None;
            let stores = Arc::clone(self);
            tokio::spawn(async move {
                let _ = stores.connect(store).await;
            });
        }
        Some(known.reason.clone())
    }
}

impl super::KvClient {
    /// Sends a request to a store in another process, without a retry or a time limit. Stores use
    /// this to call each other.
    ///
    /// # Errors
    /// The reason why no reply arrived.
    #[doc(hidden)]
    pub async fn send_to_store(&self, store: StoreId, request: Request) -> Result<Reply, String> {
        let connection =
            self.shared.remote.connection(store).await.map_err(|error| error.reason())?;
        let reply = connection.send(request, &AtomicBool::new(false), Duration::MAX.into()).await;
        reply.ok_or("no response")?.map_err(|error| error.reason())
    }
}

/// Asks a store whether its regions deduplicate tagged writes. Every TiKV serves the command. A
/// store that does not know the field leaves it out.
async fn deduplicates_writes(batch: &BatchStream) -> Result<bool, String> {
    let probe = Batched::Empty(BatchCommandsEmptyRequest::default());
    let reply = batch.send(Box::new(probe), &AtomicBool::new(false), Duration::MAX.into()).await;
    match reply.ok_or("no response")? {
        Ok(BatchedReply::Empty(response)) => Ok(response.remembers_writes),
        Ok(_) | Err(SendError::Refused(..)) => Ok(false),
        Err(SendError::NotSent(reason) | SendError::Unknown(reason)) => Err(reason),
        Err(SendError::Final(error)) => Err(error.to_string()),
    }
}
