//! Region splits, by size and by load.

mod apply;
pub(crate) mod load;
mod propose;
pub(crate) mod size;
pub(crate) mod size_scan;
