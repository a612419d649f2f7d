//! Sweeps: background scans of the regions that a store leads, which remove data that can no longer
//! be read.
//!
//! A sweep reads a bounded part of a region in one view, removes what it found through the region's
//! log, and continues. It may stop at any point, and the next leader starts over.

use std::time::Duration;

use esker_model::{LogIndex, Term};
use esker_raftstore::{RegionSnapshot, RequestContext, RequestError};
use tokio::time::{Instant, sleep, timeout};

use crate::keys::KeyLayout;
use crate::target::Target;
use crate::{Storage, StorageError};

/// The pause between two checks for regions that are due.
pub(crate) const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// A sweep's pause after a read, as a multiple of the read's duration. The first factor applies
/// where garbage is known to exist, and the second to a search for it.
pub(crate) const BUSY_PAUSE_FACTOR: u32 = 1;
pub(crate) const SEARCH_PAUSE_FACTOR: u32 = 20;

/// A region that this store leads.
#[derive(Clone, Copy)]
pub(crate) struct LedRegion {
    pub target: Target,
    pub term: Term,
    /// The region's commit index.
    pub index: LogIndex,
}

/// Waits a limited time for a sweep's write, so that a region without a majority does not hold up
/// the others.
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
    /// The regions that this store leads, sorted by id.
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
        // Skip short pauses: a timer takes at least a millisecond, and most regions need less.
        if took * pause > Duration::from_millis(1) {
            sleep(took * pause).await;
        }
        Ok(found)
    }
}
