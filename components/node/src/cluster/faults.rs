//! The faults that a test can give a [`Cluster`]: crashes, partitions and lost commits.

use std::time::Duration;

use esker_rpc::channel::{CommitFault, Faults};
use futures_util::future::try_join_all;
use tokio::net::TcpSocket;

use super::Cluster;
use crate::node::{Node, NodeBuilder};
use crate::{Error, ErrorKind};

/// How long a restart waits for placement.
const RESTART_TIMEOUT: Duration = Duration::from_secs(30);

/// What a cluster needs in order to start one of its nodes again.
pub(super) struct Restart {
    pub(super) builder: NodeBuilder,
    /// Keeps other sockets off the port of a crashed node.
    pub(super) reserved_port: Option<TcpSocket>,
}

impl Cluster {
    /// Stops a node as if its process were killed: it transfers no leadership and finishes no call. Its
    /// own [clients](Node::txn_client) are disconnected permanently, so their locks are left to expire.
    /// It keeps its directory and its index in [`nodes`](Self::nodes), for [`restart`](Self::restart).
    ///
    /// By default, placement runs only on node 0. Set [`placements`](super::ClusterOptions::placements)
    /// to 3 for a cluster that survives the crash of any node.
    ///
    /// # Panics
    /// When there is no node of that number.
    pub async fn crash(&mut self, number: usize) {
        let node = &self.nodes[number];
        if let Some(faults) = faults_of(node).filter(|faults| !faults.has_crashed()) {
            faults.crash();
            node.kill().await;
            self.restarts[number].reserved_port = reserve(node.address());
        }
    }

    /// Starts a node again on its directory and at its address. A node that runs is
    /// [crashed](Self::crash) first. Its partitions stay.
    ///
    /// # Errors
    /// `Unavailable` if placement has no quorum with this node: use
    /// [`restart_crashed`](Self::restart_crashed) after a majority has crashed. Also those of
    /// [`NodeBuilder::start`]. The node is still crashed after an error.
    ///
    /// # Panics
    /// When there is no node of that number.
    pub async fn restart(&mut self, number: usize) -> Result<(), Error> {
        self.crash(number).await;
        self.start_again(vec![number]).await
    }

    /// Starts all crashed nodes at once.
    ///
    /// # Errors
    /// Those of [`restart`](Self::restart).
    pub async fn restart_crashed(&mut self) -> Result<(), Error> {
        let crashed = (0..self.nodes.len()).filter(|number| has_crashed(&self.nodes[*number]));
        self.start_again(crashed.collect()).await
    }

    async fn start_again(&mut self, numbers: Vec<usize>) -> Result<(), Error> {
        let mut starts = Vec::new();
        for &number in &numbers {
            let faults = self.faults.for_node(self.nodes[number].address());
            let restart = &mut self.restarts[number];
            restart.reserved_port = None;
            starts.push(Box::pin(restart.builder.clone().faults(faults).start()));
        }
        let late = |_| {
            let message = format!(
                "nodes {numbers:?} found no placement leader within {RESTART_TIMEOUT:?}: heal the \
                 cluster, or restart a majority of its members at once"
            );
            Error::new(ErrorKind::Unavailable, message)
        };
        let started = tokio::time::timeout(RESTART_TIMEOUT, try_join_all(starts)).await;
        let started = started.map_err(late)??;
        for (number, node) in numbers.into_iter().zip(started) {
            self.nodes[number] = node;
        }
        Ok(())
    }

    /// Lets nothing pass between the nodes of `one_side` and those of `other_side`, until
    /// [`heal`](Self::heal): no Raft message, no call of placement, and no request of the nodes' own
    /// [clients](Node::txn_client). The [cluster's clients](Self::txn_client) still reach every node.
    /// Partitions add up.
    ///
    /// # Panics
    /// When there is no node of one of the numbers, or a node is on both sides.
    pub fn partition(&self, one_side: &[usize], other_side: &[usize]) {
        for &a in one_side {
            for &b in other_side {
                assert_ne!(a, b, "a node is on both sides of the partition");
                self.faults.sever(self.nodes[a].address(), self.nodes[b].address());
            }
        }
    }

    /// Ends all partitions. Crashed nodes stay crashed.
    pub fn heal(&self) {
        self.faults.heal();
    }

    /// Makes the next transaction that commits fail with
    /// [`OutcomeUnknown`](esker_client::ClientError::OutcomeUnknown), although it has taken effect.
    /// This concerns the clients that this cluster and its nodes have made.
    pub fn lose_next_commit_response(&self) {
        self.faults.set_commit_fault(CommitFault::ResponseLost);
    }

    /// Like [`lose_next_commit_response`](Self::lose_next_commit_response), but the commit does not
    /// take effect.
    pub fn lose_next_commit_request(&self) {
        self.faults.set_commit_fault(CommitFault::RequestLost);
    }

    /// The nodes that have not crashed.
    pub(super) fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| !has_crashed(node))
    }
}

fn faults_of(node: &Node) -> Option<&Faults> {
    node.placement().dialer().faults()
}

fn has_crashed(node: &Node) -> bool {
    faults_of(node).is_some_and(Faults::has_crashed)
}

/// Binds a port without listening, so that it refuses connections as a free port does.
fn reserve(address: &str) -> Option<TcpSocket> {
    let socket = TcpSocket::new_v4().ok()?;
    socket.set_reuseaddr(true).ok()?;
    socket.bind(address.parse().ok()?).ok()?;
    Some(socket)
}
