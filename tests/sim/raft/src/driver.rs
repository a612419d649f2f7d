//! A peer with everything that a driver has around it: a disk with writes in flight, a state
//! machine, and the means to crash and come back. Traces and simulated worlds both use it. `node`
//! is the only file here that calls the core.

mod disk;
mod liveness;
mod node;

pub use disk::{Borrowed, Disk, EntryLog, Machine};
pub use node::{Event, GROUP, Node, Settings};
