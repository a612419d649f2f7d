//! Which build of Esker this is.

/// The release, such as `0.2.0`.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The abbreviated commit that was built, or `unknown`. Uncommitted changes do not show.
pub const COMMIT: &str = env!("ESKER_BUILD_COMMIT");
/// The release and its commit, as `esker --version` prints them.
pub const BUILD: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("ESKER_BUILD_COMMIT"), ")");
/// The Cargo profile that this build's profile inherits from: `release` or `debug`.
pub const PROFILE: &str = env!("ESKER_BUILD_PROFILE");
