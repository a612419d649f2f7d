//! A node's shutdown, either on request or after a failure.
//!
//! Both take the same steps, once: the port closes, the tasks end, and the stores close and free
//! their directories. After a failure the stores have already stopped serving, and calls in flight
//! get no grace period.

use std::sync::Arc;
use std::time::Duration;

use esker_engine::DataDir;
use esker_raftstore::FailureLatch;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, SetOnce, watch};
use tokio::task::JoinHandle;

use super::health::Health;
use super::start::member::{RunningMember, SharedMember};
use super::start::store::SharedStore;
use crate::Error;
use crate::store::raft_ingress::RaftIngress;
use crate::store::store_slot::StoreSlot;

/// How long the report of a failure waits for the node to release its resources, which never
/// happens if the disk hangs.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// Tasks that end with their node. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Tasks(Arc<Mutex<Vec<JoinHandle<()>>>>);

impl Tasks {
    pub fn of(tasks: impl IntoIterator<Item = JoinHandle<()>>) -> Tasks {
        Tasks(Arc::new(Mutex::new(tasks.into_iter().collect())))
    }

    pub fn push(&self, task: JoinHandle<()>) {
        self.0.lock().push(task);
    }

    pub fn extend(&self, tasks: impl IntoIterator<Item = JoinHandle<()>>) {
        self.0.lock().extend(tasks);
    }

    fn abort(&self) {
        self.0.lock().iter().for_each(JoinHandle::abort);
    }

    async fn join(&self) {
        let tasks = std::mem::take(&mut *self.0.lock());
        futures_util::future::join_all(tasks).await;
    }
}

/// What a node must stop and release.
pub(super) struct Shutdown {
    pub failure: FailureLatch,
    pub health: Health,
    pub ingress: Arc<RaftIngress>,
    pub store_service: Arc<StoreSlot>,
    /// Tells the ports to take no more calls.
    pub signal: watch::Sender<bool>,
    pub server: Tasks,
    pub tasks: Tasks,
    pub store: SharedStore,
    pub directory: Mutex<Option<DataDir>>,
    pub member: SharedMember,
    /// Ensures that the shutdown steps run only once.
    pub once: OnceCell<()>,
    /// Set when everything is released.
    pub done: Arc<SetOnce<()>>,
}

impl Shutdown {
    /// Stops the node when it fails.
    pub async fn run_on_failure(self: Arc<Self>) {
        self.failure.wait().await;
        self.run().await;
    }

    /// Completes with the cause when the node has failed and has stopped.
    pub fn failed(&self) -> impl Future<Output = Error> + Send + use<> {
        let (failure, done) = (self.failure.clone(), self.done.clone());
        async move {
            let error = Error::from(failure.wait().await);
            if tokio::time::timeout(RELEASE_TIMEOUT, done.wait()).await.is_err() {
                tracing::warn!("the node has failed, and cannot close its directory");
            }
            error
        }
    }

    /// Stops the node, and waits until its port and its directories are free.
    pub async fn run(&self) {
        self.once.get_or_init(|| self.release()).await;
        let _ = self.done.set(());
    }

    /// Like [`run`](Self::run), but calls in flight get no grace period.
    pub async fn kill(&self) {
        self.server.abort();
        self.begin();
        self.run().await;
    }

    async fn release(&self) {
        // Report the stop first, so that clients that watch the health turn to other nodes while
        // calls still succeed.
        self.health.stop().await;
        self.begin();
        if self.failure.is_set() {
            self.server.abort();
        }
        self.server.join().await;
        // The tasks hold the stores, whose directories must be free when this returns.
        self.tasks.join().await;
        let (store, member) = (self.store.lock().take(), self.member.lock().take());
        let member = match member {
            Some(RunningMember { store, watch }) => {
                watch.abort();
                let _ = watch.await;
                Some(store)
            }
            None => None,
        };
        let directory = self.directory.lock().take();
        let stopping = tokio::task::spawn_blocking(move || {
            if let Some(store) = store {
                store.stop();
            }
            drop(directory);
            if let Some(member) = member {
                member.stop();
            }
        });
        let _ = stopping.await;
    }

    /// Stops the node without waiting. Its stores close when its tasks have ended.
    pub fn abort(&self) {
        self.begin();
        self.server.abort();
        self.directory.lock().take();
    }

    fn begin(&self) {
        self.signal.send_replace(true);
        self.ingress.clear();
        self.store_service.close();
        self.tasks.abort();
        if let Some(member) = &*self.member.lock() {
            member.watch.abort();
        }
    }
}
