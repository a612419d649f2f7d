//! Tests of whole stores that one thread drives. They use the production components with a virtual
//! clock, a scripted network and an in-memory RocksDB. There are no threads and no sleeps, so every
//! run is deterministic.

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
mod fragments;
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
