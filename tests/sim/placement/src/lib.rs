//! A simulator that runs placement's real code in virtual time, for clusters that no one machine
//! could run.
//!
//! The cluster map and the schedulers of `esker-placement` receive heartbeats from up to a thousand
//! stores and a million regions, and their commands are executed. There is no data, disk or
//! network: [`World`] keeps only the state that heartbeats report. An hour of a cluster therefore
//! takes seconds. A run shows whether and how soon the cluster becomes balanced, how much data is
//! copied for that, and whether scheduling then stops.
//!
//! ```text
//!   Scenario ──▶ World ──── reports ───▶ Cluster (the real one)
//!                  ▲                        │
//!                  └────── commands ◀────────┘
//!                  └──▶ Record ──▶ Outcome ──▶ a table or JSON
//! ```
//!
//! | module | contents |
//! |---|---|
//! | [`scenario`] | the named scenarios and their goals |
//! | [`traffic`] | the clients' requests |
//! | [`world`], [`region`], [`store`], [`heartbeats`], [`event_queue`] | the cluster |
//! | [`outcome`] | the figures of a run |
//!
//! A scenario and a seed give the same run every time, except for the measured processor time of
//! placement's code. A new scheduler needs no change here, because
//! [`Cluster::tick`](esker_placement::cluster::Cluster::tick) runs it.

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
