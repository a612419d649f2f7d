//! The faults of a cluster that runs in one process for a test: partitions, crashes and lost commits.
//!
//! Every connection of such a cluster's nodes is opened by a [`Dialer`](super::Dialer) that carries
//! [`Faults`]. While two nodes are partitioned, the connections between them break and no new one
//! opens. Other dialers carry none, and their connections are not wrapped.

use std::collections::BTreeSet;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

use super::{Stream, bare};

/// What happens to a commit. In both cases its client does not learn the outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitFault {
    /// It does not take effect.
    RequestLost,
    /// It takes effect.
    ResponseLost,
}

/// A cluster's faults, as one node or an outside client meets them. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    cluster: Arc<ClusterFaults>,
    /// `None` for a client outside the nodes, which no partition affects.
    node: Option<Arc<NodeState>>,
}

#[derive(Debug, Default)]
struct ClusterFaults {
    /// The addresses from and to which nothing passes. A crash also notifies the receivers.
    severed: watch::Sender<BTreeSet<(String, String)>>,
    /// Whether each [`CommitFault`] is due.
    commits: [AtomicBool; 2],
}

/// One run of a node, from its start to its crash.
#[derive(Debug)]
struct NodeState {
    address: String,
    has_crashed: AtomicBool,
}

impl Faults {
    /// The faults of a node that starts at `address`.
    #[must_use]
    pub fn for_node(&self, address: &str) -> Faults {
        let node = NodeState { address: address.to_owned(), has_crashed: AtomicBool::new(false) };
        Faults { cluster: Arc::clone(&self.cluster), node: Some(Arc::new(node)) }
    }

    /// The address of the node that these faults belong to.
    pub fn address(&self) -> Option<&str> {
        self.node.as_ref().map(|node| node.address.as_str())
    }

    /// Lets nothing pass between two nodes.
    pub fn sever(&self, a: &str, b: &str) {
        let both_ways = [(a, b), (b, a)].map(|(from, to)| (from.to_owned(), to.to_owned()));
        self.cluster.severed.send_modify(|severed| severed.extend(both_ways));
    }

    /// Ends all partitions.
    pub fn heal(&self) {
        self.cluster.severed.send_modify(BTreeSet::clear);
    }

    /// Disconnects this node and its clients permanently.
    pub fn crash(&self) {
        if let Some(node) = &self.node {
            self.cluster.severed.send_modify(|_| node.has_crashed.store(true, Relaxed));
        }
    }

    /// Whether this node has crashed.
    pub fn has_crashed(&self) -> bool {
        self.node.as_ref().is_some_and(|node| node.has_crashed.load(Relaxed))
    }

    /// Whether messages reach the node at `address`.
    pub fn reaches(&self, address: &str) -> bool {
        !self.is_severed(&self.cluster.severed.borrow(), address)
    }

    fn is_severed(&self, severed: &BTreeSet<(String, String)>, address: &str) -> bool {
        let is_link = |(from, to): &(String, String)| {
            self.address() == Some(from.as_str()) && to == bare(address)
        };
        self.has_crashed() || severed.iter().any(is_link)
    }

    /// Makes a fault strike the next commit.
    pub fn set_commit_fault(&self, fault: CommitFault) {
        self.cluster.commits[fault as usize].store(true, Relaxed);
    }

    /// Whether a fault strikes this commit. It then strikes no other.
    pub fn take_commit_fault(&self, fault: CommitFault) -> bool {
        self.cluster.commits[fault as usize].swap(false, Relaxed)
    }

    /// Completes when messages no longer reach the node at `address`.
    pub(super) fn severed(&self, address: &str) -> BoxFuture<'static, ()> {
        let (faults, address) = (self.clone(), address.to_owned());
        Box::pin(async move {
            let mut changes = faults.cluster.severed.subscribe();
            // `faults` owns the sender, so the wait cannot fail.
            let _ = changes.wait_for(|severed| faults.is_severed(severed, &address)).await;
        })
    }

    /// Makes a connection to `address` break when that node can no longer be reached.
    pub(super) fn watch(&self, address: &str, stream: Box<dyn Stream>) -> Box<dyn Stream> {
        Box::new(Severable { stream, severed: Some(self.severed(address)) })
    }
}

pub(super) fn severed_error() -> io::Error {
    io::Error::new(io::ErrorKind::HostUnreachable, "the test cluster has severed the link")
}

struct Severable {
    stream: Box<dyn Stream>,
    /// `None` once the connection is broken.
    severed: Option<BoxFuture<'static, ()>>,
}

impl Severable {
    /// The stream, unless it is broken. The task is woken when it breaks.
    fn stream(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut dyn Stream>> {
        self.severed.take_if(|severed| severed.poll_unpin(cx).is_ready());
        if self.severed.is_some() { Ok(Pin::new(&mut *self.stream)) } else { Err(severed_error()) }
    }
}

impl AsyncRead for Severable {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().stream(cx)?.poll_read(cx, buffer)
    }
}

impl AsyncWrite for Severable {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().stream(cx)?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().stream(cx)?.poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}
