//! The timestamp oracle (TSO). Clock readings flow in through [`clock_guard`], and [`oracle`] issues timestamps that
//! never go back, across leaders, restarts and clock jumps.

mod advance;
pub mod clock_guard;
pub mod oracle;
