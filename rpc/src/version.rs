//! The version that placement advertises for a store over TiKV's protocol.
//!
//! Clients choose their behaviour by a store's version, and read it as TiKV's. Below 4.0.0 the Java
//! client resolves locks in a way that rolls back live transactions, and below 6.1.0 it refuses API v2.
//! So `GetStore` and `GetAllStores` report the protocol level, with Esker's own version as the
//! pre-release part: `7.5.0-esker-0.1.0`. Stored records, HTTP and commands have Esker's version alone.

/// TiKV 7.5 has API v2 and fair locking, and not yet pipelined transactions. The suffix is not build
/// metadata (`+esker`), because the Java client cannot parse that.
const PREFIX: &str = "7.5.0-esker-";

/// The version to advertise for a store that runs release `own` of Esker.
pub fn advertised(own: &str) -> String {
    format!("{PREFIX}{own}")
}

/// The inverse of [`advertised`]. Any other version is returned unchanged.
pub fn own(advertised: &str) -> &str {
    advertised.strip_prefix(PREFIX).unwrap_or(advertised)
}
