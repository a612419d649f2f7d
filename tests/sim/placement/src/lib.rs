//! A simulator that runs placement's real code in virtual time, for clusters that no one machine
//! could run.
//!
//! The cluster map and the schedulers of `esker-placement` get heartbeats of up to a thousand stores and a
//! million regions, and their commands are carried out. There is no data, no disk and no network: [`World`] keeps
//! what placement would hear of them. So an hour of a cluster takes seconds, and shows whether it comes to
//! balance, how soon, what is copied for that, and whether it is left alone then.
//!
//! ```text
//!   Scenario ──▶ World ──── reports ───▶ Cluster (the real one)
//!                  ▲                        │
//!                  └────── commands ◀────────┘
//!                  └──▶ Record ──▶ Outcome ──▶ a table or JSON
//! ```
//!
//! | module | what is in it |
//! |---|---|
//! | [`scenario`] | the scenarios by name, and what each must end with |
//! | [`traffic`] | what clients do |
//! | [`world`], [`region`], [`store`], [`heartbeats`], [`event_queue`] | the cluster |
//! | [`outcome`] | what came of it |
//!
//! A scenario and a seed give the same run every time, but for the time that placement's code takes. A new
//! scheduler needs no change here: it runs with [`Cluster::tick`](esker_placement::cluster::Cluster::tick).

pub mod event_queue;
pub mod heartbeats;
pub mod outcome;
pub mod region;
pub mod scenario;
pub mod store;
pub mod traffic;
pub mod world;

pub use outcome::Outcome;
pub use scenario::{Scenario, Size};
pub use world::World;
