//! Sweeps: background scans of the regions that a store leads, which remove what nobody can read
//! any more.
//!
//! A sweep reads a bounded part of a region in one view, has the region's log remove what it found, and goes on. It
//! may end anywhere, and the next leader begins anew.

use std::time::Duration;

use esker_model::{LogIndex, Term};
use esker_raftstore::{RegionSnapshot, RequestContext, RequestError};
use tokio::time::{Instant, sleep, timeout};

use crate::keys::KeyLayout;
use crate::target::Target;
use crate::{Storage, StorageError};

/// The pause between two checks of what is due.
pub(crate) const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// After a read a sweep pauses so many times as long as the read took: where something is known to be there, and
/// where that is only to be found out.
pub(crate) const BUSY_PAUSE_FACTOR: u32 = 1;
pub(crate) const SEARCH_PAUSE_FACTOR: u32 = 20;

/// A region that is led here.
#[derive(Clone, Copy)]
pub(crate) struct LedRegion {
    pub target: Target,
    pub term: Term,
    /// How far its log is committed.
    pub index: LogIndex,
}

/// The outcome of a sweep's write, if it is known soon. A region without a majority holds up no others for longer.
pub(crate) async fn with_write_timeout<T>(
    target: Target,
    write: impl Future<Output = Result<T, StorageError>>,
) -> Result<T, StorageError> {
    const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
    timeout(WRITE_TIMEOUT, write)
        .await
        .unwrap_or_else(|_| Err(RequestError::Undetermined(target.region).into()))
}

impl Storage {
    /// The regions that are led here, in the order of their ids.
    pub(crate) fn led_regions(&self) -> Vec<LedRegion> {
        let mut led = Vec::new();
        self.store().delegates().for_each(|replica| {
            if replica.leads() {
                let region = replica.descriptor();
                let context = RequestContext { epoch: region.epoch, ..RequestContext::default() };
                let target = Target {
                    region: region.id,
                    context,
                    layout: KeyLayout::Plain,
                    stale: None,
                    start: None,
                };
                led.push(LedRegion {
                    target,
                    term: replica.last_lease_term(),
                    index: replica.position().committed(),
                });
            }
        });
        led.sort_unstable_by_key(|led| led.target.region);
        led
    }

    /// Reads a part of a region, and then pauses.
    pub(crate) async fn sweep_step<T: Send + 'static>(
        &self,
        target: Target,
        pause: u32,
        read: impl FnOnce(&RegionSnapshot) -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, StorageError> {
        let view = self.view(target).await?;
        let timed = move || {
            let began = Instant::now();
            read(&view).map(|found| (found, began.elapsed()))
        };
        let (found, took) = self.read_long(target.region, timed).await?;
        // A timer takes a millisecond at least, and most regions are done sooner.
        if took * pause > Duration::from_millis(1) {
            sleep(took * pause).await;
        }
        Ok(found)
    }
}
