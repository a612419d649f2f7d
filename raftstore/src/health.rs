//! Store health: slow disks, full disks and stalls.

pub(crate) mod disk_full;
pub(crate) mod disk_full_leader;
pub(crate) mod leader_count;
pub(crate) mod shed_leaders;
pub(crate) mod slow_disk;
pub(crate) mod stalls;
