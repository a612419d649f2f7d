//! Esker's own client for transactions, and its commands, against real clusters.

mod bugs;
mod commands;
mod faults;
mod gc;
mod methods;
mod sizes;
mod waits;
mod world;
