//! Region splits, by size and by load.
//!
//! [`size_scan`] and [`load`] find the keys. The leader proposes the split in [`propose`], and
//! every replica applies it in [`apply`]. No data moves.

mod apply;
pub(crate) mod load;
mod propose;
pub(crate) mod size;
pub(crate) mod size_scan;
