//! Backup, restore, import and export.

#![warn(missing_docs)]

mod error;
mod progress;
mod rate;

pub use error::{Error, Result};
pub use esker_client::ErrorKind;
pub use progress::{Progress, Status};
pub use rate::RateLimit;
