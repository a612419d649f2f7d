//! Region splits, by size and by load.

pub(crate) mod load;
pub(crate) mod size;
pub(crate) mod size_scan;
