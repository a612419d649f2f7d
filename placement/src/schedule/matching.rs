//! The assignment of a rule's replicas to stores, as a minimum-cost flow.
//!
//! The inputs are the parts of a rule, and the cost of each store for each kind of replica. The
//! output is the cheapest assignment in which every replica has a store of its own that meets its
//! part's constraints, if any such assignment exists.
//!
//! The network is source → kind → part → store → sink. The layer of kinds lets a region have fewer
//! replicas of a kind than its rule asks for, if a user has chosen so.

use esker_model::{ReplicaCounts, ReplicaKind};

use crate::map::Label;
use crate::rules::{Part, labels};

pub const KINDS: [ReplicaKind; 3] =
    [ReplicaKind::Voter, ReplicaKind::Learner, ReplicaKind::Witness];
const SOURCE: usize = 0;
const SINK: usize = 1;

/// Returns the kind of replica that each store gets, or `None` if the stores cannot hold `counts` replicas.
/// `stores` are their labels. `cost` gets an index into them, and may be negative.
pub fn cheapest(
    parts: &[Part],
    counts: ReplicaCounts,
    stores: &[&[Label]],
    cost: impl Fn(usize, ReplicaKind) -> i64,
) -> Option<Vec<Option<ReplicaKind>>> {
    let first_kind = SINK + 1;
    let first_part = first_kind + KINDS.len();
    let first_store = first_part + parts.len();
    let mut network = Network { nodes: first_store + stores.len(), edges: Vec::new() };
    let mut choices = Vec::new();
    for (kind_node, kind) in (first_kind..).zip(KINDS) {
        network.connect(SOURCE, kind_node, counts.of(kind), 0);
        for (part_node, part) in (first_part..).zip(parts).filter(|(_, part)| part.kind == kind) {
            network.connect(kind_node, part_node, part.count, 0);
            for store in (0..stores.len()).filter(|at| labels::are_met(&part.on, stores[*at])) {
                let edge = network.connect(part_node, first_store + store, 1, cost(store, kind));
                choices.push((edge, store, kind));
            }
        }
    }
    for store in 0..stores.len() {
        network.connect(first_store + store, SINK, 1, 0);
    }
    for _ in 0..counts.votes() + counts.learners {
        network.augment()?;
    }
    let mut assigned = vec![None; stores.len()];
    for (edge, store, kind) in choices {
        if network.edges[edge].capacity == 0 {
            assigned[store] = Some(kind);
        }
    }
    Some(assigned)
}

struct Edge {
    from: usize,
    to: usize,
    capacity: usize,
    cost: i64,
}

/// A residual network. The reverse of edge `n` is edge `n ^ 1`.
struct Network {
    nodes: usize,
    edges: Vec<Edge>,
}

impl Network {
    /// Adds an edge, and returns its index.
    fn connect(&mut self, from: usize, to: usize, capacity: usize, cost: i64) -> usize {
        self.edges.push(Edge { from, to, capacity, cost });
        self.edges.push(Edge { from: to, to: from, capacity: 0, cost: -cost });
        self.edges.len() - 2
    }

    /// Sends one unit along the cheapest path, found by Bellman-Ford. Returns `None` if there is no path. Cheapest
    /// paths leave no negative cycle behind, so the search ends.
    fn augment(&mut self) -> Option<()> {
        let mut distance: Vec<Option<i64>> = vec![None; self.nodes];
        let mut via = vec![0; self.nodes];
        distance[SOURCE] = Some(0);
        let mut has_improved = true;
        while std::mem::take(&mut has_improved) {
            for (index, edge) in self.edges.iter().enumerate().filter(|(_, edge)| edge.capacity > 0)
            {
                let Some(reached) = distance[edge.from].map(|from| from + edge.cost) else {
                    continue;
                };
                if distance[edge.to].is_none_or(|known| reached < known) {
                    (distance[edge.to], via[edge.to]) = (Some(reached), index);
                    has_improved = true;
                }
            }
        }
        distance[SINK]?;
        let mut node = SINK;
        while node != SOURCE {
            self.edges[via[node]].capacity -= 1;
            self.edges[via[node] ^ 1].capacity += 1;
            node = self.edges[via[node]].from;
        }
        Some(())
    }
}
