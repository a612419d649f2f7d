//! The Raft simulator: whole groups of peers in one thread. A seed decides their faults, and after
//! every step they are checked against Raft's properties.
//!
//! # What it simulates
//!
//! A [`World`] holds one to seven peers. Each is the real core of `esker-raft` with a driver around
//! it: a disk that finishes its writes at any time, a state machine that applies late, and a clock
//! that runs fast or slow. Between the peers is a network that loses, doubles, delays and reorders
//! messages. Everything that happens is an [`Action`], and the same action has the same effect
//! every time.
//!
//! ```text
//!   seed ──▶ Generator ──▶ Action ──▶ World ──▶ Checks ──▶ Violation
//!               ▲                       │                      │
//!               └──── what it sees ─────┘      shorter list ◀──┘ shrink
//!                                                   │
//!                                                   └──▶ a trace, which replays
//! ```
//!
//! A [`Generator`] chooses the actions, from one seed and from the state of the world. It decides
//! delays, losses, partitions, crashes, client requests and membership changes. Now and then it
//! sets a trap: a sequence of faults that targets one rule of the protocol. A seed's [`Theme`]
//! decides which faults it has.
//!
//! # What it checks
//!
//! `checks` records everything that any peer has done, and verifies these properties: one leader in
//! a term, elected by durable votes; one vote in a term; matching logs; only durable entries are
//! acknowledged; only entries on a majority are committed; all state machines apply one history;
//! consecutive configurations overlap; a lease excludes other leaders; and the clients' history is
//! linearizable. When the faults end, the group must work again in bounded virtual time. The core
//! also checks its own invariants after every step, and its panic counts as a violation.
//!
//! # What it guarantees
//!
//! - The same seed and the same sources give the same run, on any machine. A world has no
//!   randomness. A generator has one source of randomness, and decides nothing by the order of a
//!   hash map.
//! - A run that violates a property is shrunk, and printed as a trace that replays it ([`Trace`],
//!   the language of `components/raft/tests/traces`).
//! - A deliberate bug in the core is found: `tests/mutants.rs` plants them all, one at a time.

mod action;
mod checks;
mod clock;
pub mod driver;
mod generator;
mod recovery;
mod run;
mod runner;
mod setup;
mod shrink;
mod summary;
mod trace;
mod violation;
mod world;

pub use action::Action;
pub use generator::{Generator, Theme};
pub use recovery::MAX_RECOVERY_MS;
pub use run::{Recording, Run};
pub use runner::SeedRunner;
pub use setup::{PeerSetup, Setup};
pub use shrink::shrink;
pub use summary::Summary;
pub use trace::{Trace, format_action};
pub use violation::{Checked, Property, Violation, catching};
pub use world::World;
