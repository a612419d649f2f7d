//! Which build of Esker this is.

/// The release, such as `0.2.0`.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The abbreviated commit that was built, or `unknown`. Uncommitted changes do not show.
pub const COMMIT: &str = env!("ESKER_BUILD_COMMIT");
