//! What a node serves: the store's requests, the traffic between stores, reports to
//! placement, and the placement driver's own replicated state.
//!
//! Everything here connects the sockets of `esker-rpc` with the regions of `esker-raftstore`. It
//! decides nothing about regions.

pub mod admin;
pub mod assembly;
pub mod book;
pub mod bootstrap;
pub mod cutter;
pub mod founding;
pub mod health;
pub mod heartbeats;
pub mod known_stores;
pub mod late;
pub mod link;
pub mod lock_resolver;
pub mod member;
mod membership;
pub mod neighbours;
pub mod newcomer;
pub mod outbox;
pub mod pages;
pub mod recall;
mod recovering;
pub mod rejoin;
pub mod space;
mod strays;
pub mod traffic;
pub mod upgrade;
mod votes;
