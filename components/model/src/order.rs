//! The former path of [`scheduling`](crate::scheduling).

pub use crate::scheduling::{Action, PeerChange};

/// The former name of [`PeerLocation`](crate::PeerLocation).
#[deprecated(since = "0.2.0", note = "use `PeerLocation`")]
pub type Seat = crate::PeerLocation;

/// The former name of [`SchedulingCommand`](crate::SchedulingCommand).
#[deprecated(since = "0.2.0", note = "use `SchedulingCommand`")]
pub type Order = crate::SchedulingCommand;
