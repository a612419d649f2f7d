//! Whole stores driven by one thread: the parts that run in production, a virtual
//! clock, a scripted network, RocksDB in memory. No thread, no sleep: what happens
//! is what the test makes happen, and happens the same way each time.

mod backpressure;
mod balance;
mod campaigns;
mod chaos;
mod cluster;
mod confirm;
mod consistency;
mod dedup;
mod deferral;
mod divergence;
mod durability;
mod election_storms;
mod failure;
mod full_disk;
mod heartbeats;
mod inline;
mod lifecycle;
mod load_split;
mod membership;
mod merge;
mod quiesce;
mod reads;
mod rounds;
mod slow_disk;
mod snapshots;
mod stall;
mod test_outbox;
mod unsafe_recovery;
mod usage;
mod validation;
mod witness;
