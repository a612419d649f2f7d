//! The cluster's time, for programs that compute or judge the expiry of raw values. The clock of their own machine
//! may be wrong.

use std::time::{Duration, UNIX_EPOCH};

use esker_rpc::proto::pdpb::pd_client::PdClient;
use esker_rpc::proto::pdpb::{GetClusterConfigRequest, GetClusterConfigResponse, ResponseHeader};
use esker_rpc::server::MAX_MESSAGE_BYTES;
use tokio::time::{Instant, sleep};

use crate::error::{ClientError, ErrorKind};
use crate::placement::{HasHeader, PlacementCalls};

impl_has_header!(GetClusterConfigResponse,);

/// The attempts and the interval with which the client polls a new placement leader that has not
/// chosen the cluster's time yet.
const MAX_ATTEMPTS: usize = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The cluster's time, read once and then advanced by the monotonic clock.
#[derive(Clone, Copy, Debug)]
pub struct ClusterClock {
    since_epoch: Duration,
    at: Instant,
}

impl ClusterClock {
    /// This machine's time, for a cluster that provides none.
    pub fn local() -> Self {
        ClusterClock { since_epoch: UNIX_EPOCH.elapsed().unwrap_or_default(), at: Instant::now() }
    }

    /// Whole seconds since 1970.
    pub fn now_s(&self) -> u64 {
        (self.since_epoch + self.at.elapsed()).as_secs()
    }
}

impl PlacementCalls {
    /// The time by which the cluster's raw values expire. Under a leader of release 0.2.0 it is this machine's.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] if placement cannot be asked, or has not chosen the time.
    pub async fn clock(&self) -> Result<ClusterClock, ClientError> {
        for _ in 0..MAX_ATTEMPTS {
            let response = call!(self, PdClient::get_cluster_config, GetClusterConfigRequest {});
            match response.await?.esker_time_ms.map(Duration::from_millis) {
                None => return Ok(ClusterClock::local()),
                Some(Duration::ZERO) => sleep(POLL_INTERVAL).await,
                Some(since_epoch) => return Ok(ClusterClock { since_epoch, at: Instant::now() }),
            }
        }
        let why = "placement has not chosen the cluster's time yet: try again";
        Err(ClientError::labelled(ErrorKind::Unavailable, why))
    }
}
