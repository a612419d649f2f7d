//! The driver around a peer's Raft core: a disk with writes in flight, a state machine, and crashes
//! and restarts. Traces and simulated worlds both use it. Only `node` calls the core.

mod disk;
mod liveness;
mod node;

pub use disk::{Borrowed, Disk, EntryLog, Machine};
pub use node::{Event, GROUP, Node, Settings};
