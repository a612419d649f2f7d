//! The YCSB benchmark behind `esker ycsb`: the crate `esker_ycsb`.

pub use esker_ycsb::*;
