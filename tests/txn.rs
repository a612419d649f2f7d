//! Esker's own client for transactions, and its commands, against real clusters.

mod common;

#[path = "txn/bugs.rs"]
mod bugs;
#[path = "txn/commands.rs"]
mod commands;
#[path = "txn/faults.rs"]
mod faults;
#[path = "txn/gc.rs"]
mod gc;
#[path = "txn/methods.rs"]
mod methods;
#[path = "txn/sizes.rs"]
mod sizes;
#[path = "txn/waits.rs"]
mod waits;
#[path = "txn/world.rs"]
mod world;
