//! File descriptors: the process's limit, and how a node divides its share.
//!
//! An engine that cannot open a file must stop its store, and any client can open connections. So
//! connections have their own limit, and never get the descriptors that the engines need. The
//! limits are shares of the process's limit, which the `esker` program raises as far as it can. A
//! program that embeds a node keeps its own limit.

use rustix::process::{Resource, getrlimit};

/// A node has no use for a higher limit, and some systems allow a billion.
pub const MAX_DESCRIPTORS: u64 = 1 << 20;

/// What a node needs besides the files and connections below: standard streams, its listener,
/// journals, manifests and logs of the engines, and files that flushes and compactions write.
const FIXED_DESCRIPTORS: u64 = 96;

/// The descriptors of each store worker: a poller and its waker.
pub(crate) const WORKER_DESCRIPTORS: u64 = 2;

/// RocksDB instances of a node: `kv` and `log`, of its store and of its placement member. The member's
/// have few files, and leave descriptors for deleted files that are still being freed.
const ENGINES: u64 = 4;

/// The range for the number of data files that one engine holds open.
const ENGINE_FILES: std::ops::RangeInclusive<u64> = 20..=8192;

/// Connections that the node opens itself: to other stores, for snapshots, to placement.
const OUTGOING_CONNECTIONS: std::ops::RangeInclusive<u64> = 16..=1024;

/// Connections that the node accepts. Each takes memory, too: some 20 KiB when it is idle.
const ACCEPTED_CONNECTIONS: std::ops::RangeInclusive<u64> = 32..=16_384;

/// The fewest descriptors with which each of the uses above gets its minimum.
pub const MIN_DESCRIPTORS: u64 = FIXED_DESCRIPTORS
    + ENGINES * *ENGINE_FILES.start()
    + *OUTGOING_CONNECTIONS.start()
    + *ACCEPTED_CONNECTIONS.start();

/// How one node divides its descriptors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// SST files that each engine may hold open.
    pub engine_files: i32,
    /// Connections that the port may hold.
    pub connections: usize,
    /// The most connections for Raft messages that the store may open to each other store.
    pub lanes: usize,
}

impl Share {
    /// Gives half of the descriptors to the engines, a sixteenth to outgoing connections, and the
    /// rest to incoming ones. Below [`MIN_DESCRIPTORS`], each use still gets its minimum, in the
    /// hope that not all of it is needed.
    pub fn of(descriptors: u64) -> Share {
        let within = |wanted: u64, range: std::ops::RangeInclusive<u64>| {
            wanted.clamp(*range.start(), *range.end())
        };
        // If there are few descriptors, half of them would leave too few for the other uses.
        let least =
            FIXED_DESCRIPTORS + *OUTGOING_CONNECTIONS.start() + *ACCEPTED_CONNECTIONS.start();
        let spare = descriptors.saturating_sub(least) / ENGINES;
        let engine_files = within((descriptors / 2 / ENGINES).min(spare), ENGINE_FILES);
        let outgoing = within(descriptors / 16, OUTGOING_CONNECTIONS);
        let remaining =
            descriptors.saturating_sub(FIXED_DESCRIPTORS + ENGINES * engine_files + outgoing);
        Share {
            engine_files: engine_files as i32,
            connections: within(remaining, ACCEPTED_CONNECTIONS) as usize,
            lanes: (outgoing / *OUTGOING_CONNECTIONS.start()) as usize,
        }
    }
}

/// How many descriptors this process may have.
pub fn current() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(MAX_DESCRIPTORS).min(MAX_DESCRIPTORS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn used(share: Share) -> u64 {
        FIXED_DESCRIPTORS + ENGINES * share.engine_files as u64 + share.connections as u64
    }

    #[test]
    fn a_node_never_plans_with_more_than_it_has_and_its_engines_come_first() {
        for descriptors in (MIN_DESCRIPTORS..5000).chain([20_000, 65_536, MAX_DESCRIPTORS]) {
            let share = Share::of(descriptors);
            assert!(
                used(share) + OUTGOING_CONNECTIONS.start() <= descriptors,
                "{descriptors}: {share:?}"
            );
        }
        let (engine_files, connections) = (2500, 8880);
        assert_eq!(Share::of(20_000), Share { engine_files, connections, lanes: 64 });
        let (engine_files, connections) = (8192, 16_384);
        assert_eq!(Share::of(MAX_DESCRIPTORS), Share { engine_files, connections, lanes: 64 });
    }
}
