//! Tests of the Raft core through its public interface. `tests/memory.rs` is a binary of its own,
//! because it counts the allocations of its process.

mod bad_input;
mod fuzz;
mod hung_disk;
mod paused_follower;
mod properties;
mod traces;
mod witness;
