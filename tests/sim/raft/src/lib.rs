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
//! delays, losses, partitions, crashes, clients and changes of members. Now and then it follows a
//! scheme that is aimed at one rule of the protocol. A seed's [`Theme`] decides which faults it
//! has.
//!
//! # What it checks
//!
//! `checks` knows everything that any peer ever did: one leader in a term, elected by durable
//! votes; one vote in a term; matching logs; acknowledgements of what is durable; commits of what a
//! majority holds; one history of all state machines; configurations that overlap; leases that
//! exclude others; and a history that is exactly linearizable for clients. When the faults end, the
//! group must work again in bounded virtual time. The core checks its own invariants after every
//! step, too. A panic of the core is a violation like any other.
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
