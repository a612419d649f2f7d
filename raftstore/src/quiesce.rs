//! Quiescence: idle regions send no heartbeats.

pub(crate) mod count;
pub(crate) mod elections;
pub(crate) mod liveness;
pub(crate) mod timers;
pub(crate) mod worker;
