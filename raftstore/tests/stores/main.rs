//! Whole stores driven by one thread: the parts that run in production, a virtual
//! clock, a scripted network, RocksDB in memory. No thread, no sleep: what happens
//! is what the test makes happen, and happens the same way each time.

mod balance;
mod chaos;
mod check;
mod cluster;
mod door;
mod fence;
mod full_disk;
mod life;
mod load;
mod memory;
mod merge;
mod moves;
mod pressure;
mod quorum_loss;
mod reads;
mod reports;
mod rest;
mod sent;
mod slow_disk;
mod snapshots;
mod stall;
mod usage;
mod witness;
