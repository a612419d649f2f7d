//! Starts `esker` and other servers as child processes, for the system tests and the benchmarks.
//!
//! A [`Node`] holds the arguments of `esker start`, so that it can be killed and started again. A
//! [`Process`] is any running server, and [`run_binary`] runs a command to its end. A child is
//! killed when its handle is dropped. Every failure is a panic, with the child's log if it has one.

mod address;
mod command;
mod node;
mod process;

use std::time::Duration;

pub use address::free_address;
pub use command::{Finished, run_binary};
pub use node::Node;
pub use process::Process;

/// How long a command, or the start of a server, may take on a busy machine.
pub const MAX_WAIT: Duration = Duration::from_secs(60);
