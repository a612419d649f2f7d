//! The Rust interface: programs written for earlier releases compile and run, and errors and
//! settings can grow without breaking them.

// A baseline has no test to run. It fails by not compiling.
#[macro_use]
mod macros;
#[allow(dead_code, deprecated, unused, clippy::all)]
#[rustfmt::skip]
mod release_1db0ae6;
#[allow(dead_code, deprecated, unused, clippy::all)]
#[rustfmt::skip]
mod release_256785e;
#[allow(dead_code, deprecated, unused, clippy::all)]
#[rustfmt::skip]
mod release_0_2_0;

mod aliases;
mod deprecated;
mod growth;
