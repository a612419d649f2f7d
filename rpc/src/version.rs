//! Versions on the wire: the one that placement advertises for a store, and the cluster version.
//!
//! Clients choose their behaviour by a store's version, and read it as TiKV's. Below 4.0.0 the Java
//! client resolves locks in a way that rolls back live transactions, and below 6.1.0 it refuses API v2.
//! So `GetStore` and `GetAllStores` report the protocol level, with Esker's own version as the
//! pre-release part: `7.5.0-esker-0.3.0`. Stored records, HTTP and commands have Esker's version alone.

use std::time::Duration;

use tonic::Code;

use crate::channel::{self, Dialer};
use crate::proto::upgradepb::upgrade_client::UpgradeClient;
use crate::proto::upgradepb::{SyncMemberRequest, SyncMemberResponse};

/// The item of placement's global configuration that holds the cluster version back while it exists.
pub const HOLD_PATH: &str = "/esker/";
/// See [`HOLD_PATH`].
pub const HOLD_NAME: &str = "cluster-version-hold";

/// How long a member may take to respond. It is less than the two seconds after which the leader's own
/// caller abandons an attempt.
const SYNC_MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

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

/// Asks the placement member at `address` which cluster version it supports.
/// Must be called within a runtime.
///
/// # Errors
/// One line about why there is no response.
pub async fn sync_member(dialer: &Dialer, address: &str) -> Result<SyncMemberResponse, String> {
    let channel = dialer.connect_lazy(address).map_err(|error| error.to_string())?;
    let mut client = UpgradeClient::new(channel);
    match tokio::time::timeout(SYNC_MEMBER_TIMEOUT, client.sync_member(SyncMemberRequest {})).await
    {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) if status.code() == Code::Unimplemented => Err(format!(
            "{address} runs Esker 0.1.0, which cannot run beside this release: upgrade it"
        )),
        Ok(Err(status)) => Err(format!("{address}: {}", channel::describe(&status))),
        Err(_) => Err(format!("{address}: no response within {SYNC_MEMBER_TIMEOUT:?}")),
    }
}
