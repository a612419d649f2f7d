//! The dependency graph of Adya's thesis (MIT, 1999), with range reads and real-time order.
//!
//! A read of a range depends on every key that the range ever holds, so a phantom is an ordinary
//! anti-dependency. As in Adya's graph for mixed levels, only protected reads have
//! anti-dependencies. A history is strictly serializable if the graph has no cycle.

use std::fmt;

use bytes::Bytes;
use esker_model::{KeyRange, Timestamp};
use petgraph::algo::{astar, kosaraju_scc};
use petgraph::graphmap::DiGraphMap;

use super::versions::{Node, Version, Versions, overwrites};
use super::{CURRENT, NO_CYCLE};
use crate::attempt::{Attempt, Op, show};
use crate::check::Violation;

/// Why one event must precede another.
#[derive(Clone, Copy)]
enum Edge<'a> {
    /// The second overwrote the first's version of this key.
    WriteWrite(&'a Bytes),
    /// The second read the first's version.
    WriteRead(&'a Bytes),
    /// The second changed what the first had read.
    ReadWrite(&'a Bytes),
    /// The first ended before the second began.
    RealTime,
}

impl fmt::Display for Edge<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Edge::WriteWrite(key) => write!(f, "write-write on {}", show(key)),
            Edge::WriteRead(key) => write!(f, "write-read on {}", show(key)),
            Edge::ReadWrite(key) => write!(f, "read-write on {}", show(key)),
            Edge::RealTime => f.write_str("real time"),
        }
    }
}

type Graph<'a> = DiGraphMap<Node, Edge<'a>>;

/// Checks the attempts that completed, each with its snapshot.
pub fn check(
    versions: &Versions<'_>,
    completed: &[(&Attempt, Timestamp)],
) -> Result<(), Violation> {
    let (mut graph, all) = (Graph::new(), KeyRange::all());
    for (key, versions) in versions.within(&all) {
        for [older, newer] in versions.array_windows() {
            graph.add_edge(older.by, newer.by, Edge::WriteWrite(key));
        }
    }
    add_real_time(&mut graph, completed);
    let mut outdated = None;
    for (attempt, snapshot) in completed {
        let reader = Node::Attempt(attempt.id);
        for (key, is_protected) in stored_keys_read(versions, attempt) {
            let (seen, later) = versions.around(key, *snapshot);
            if let Some(seen) = seen {
                graph.add_edge(seen.by, reader, Edge::WriteRead(key));
            }
            let Some(next) = first_change(attempt, later).filter(|_| is_protected) else {
                continue;
            };
            graph.add_edge(reader, next.by, Edge::ReadWrite(key));
            if attempt.commit_ts().is_some_and(|commit_ts| next.at < commit_ts) {
                outdated.get_or_insert((*attempt, key, next.by));
            }
        }
    }
    if let Some(what) = cycle(&graph, versions) {
        return Err(Violation { invariant: NO_CYCLE, what });
    }
    // Esker promises the order of the commit timestamps, which later snapshots show. A read that was
    // outdated at its commit breaks it, even if no transaction happened to close a cycle.
    outdated.map_or(Ok(()), |(attempt, key, by)| {
        let what = format!("{}\n{attempt}\n{}", show(key), versions.describe(by));
        Err(Violation { invariant: CURRENT, what })
    })
}

/// The keys whose stored values an attempt has read, and whether each read is protected.
fn stored_keys_read<'a>(
    versions: &'a Versions<'_>,
    attempt: &'a Attempt,
) -> Vec<(&'a Bytes, bool)> {
    let mut keys = Vec::new();
    for (nth, op) in attempt.ops.iter().enumerate() {
        let Op::Read { range, is_protected, .. } = op else { continue };
        // An attempt that writes nothing takes its place at its snapshot.
        let is_protected = *is_protected || attempt.commit_ts().is_none();
        for (key, _) in versions.within(range) {
            if !attempt.ops[..nth].iter().any(|own| overwrites(own, key)) {
                keys.push((key, is_protected));
            }
        }
    }
    keys
}

/// The first version by another that changes a key after the reader's snapshot, unless the reader's
/// own version comes first.
fn first_change<'a>(reader: &Attempt, later: &'a [Version]) -> Option<&'a Version> {
    // Under snapshot isolation only locks protect a read, and a lock does not keep a row from expiring.
    let counts =
        |version: &Version| reader.is_serializable || !matches!(version.by, Node::Expiry(_));
    let mut others = later.iter().take_while(|version| version.by != Node::Attempt(reader.id));
    others.find(|it| it.is_change && counts(it))
}

/// Orders the attempts that do not overlap in time. A chain of their ends keeps the number of edges linear.
fn add_real_time(graph: &mut Graph<'_>, completed: &[(&Attempt, Timestamp)]) {
    let mut ends: Vec<_> = completed.iter().map(|(attempt, _)| attempt.ended).collect();
    ends.sort_unstable();
    ends.dedup();
    for [earlier, later] in ends.array_windows() {
        graph.add_edge(Node::Moment(*earlier), Node::Moment(*later), Edge::RealTime);
    }
    for (attempt, _) in completed {
        let node = Node::Attempt(attempt.id);
        graph.add_edge(node, Node::Moment(attempt.ended), Edge::RealTime);
        if let Some(before) = ends[..ends.partition_point(|end| *end < attempt.began)].last() {
            graph.add_edge(Node::Moment(*before), node, Edge::RealTime);
        }
    }
}

/// Describes a short cycle: first its edges in one line, and then the event at which each starts.
fn cycle(graph: &Graph<'_>, versions: &Versions<'_>) -> Option<String> {
    let component = kosaraju_scc(graph).into_iter().find(|nodes| nodes.len() > 1)?;
    let is_event = |node: &Node| !matches!(node, Node::Moment(_));
    let start = component.iter().copied().filter(is_event).min()?;
    let length = |(_, to, _): (Node, Node, &Edge<'_>)| u32::from(is_event(&to));
    let (_, mut path) =
        astar(graph, start, |node| graph.contains_edge(node, start), length, |_| 0)?;
    path.push(start);
    let steps = path.array_windows().filter(|[from, _]| is_event(from));
    let (edges, events): (Vec<_>, Vec<_>) =
        steps.map(|[from, to]| (graph[(*from, *to)].to_string(), versions.describe(*from))).unzip();
    Some(format!("{}\n{}", edges.join(", "), events.join("\n")))
}
