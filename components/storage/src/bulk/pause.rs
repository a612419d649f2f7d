//! The write pause, which holds back new raw writes while the stores of a cluster take views together.
//!
//! A client pauses all stores, and then tells each to take its views, which ends that store's
//! pause. A write that begins after the last store was paused is in no view. A write that was
//! acknowledged before then is in its region's view.
//!
//! A pause times out, so a client that dies blocks nothing. A write waits for at most one pause.
//! Outside a pause, the check costs one atomic load.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use esker_model::{Epoch, RegionId, Term};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// The maximum time for which a write is held back.
pub const MAX_PAUSE: Duration = Duration::from_millis(800);

/// The regions that a store led when its pause began.
pub type Led = BTreeMap<RegionId, (Epoch, Term)>;

#[derive(Default)]
pub struct WritePause {
    is_set: AtomicBool,
    current: Mutex<Option<Pause>>,
}

struct Pause {
    id: u64,
    until: Instant,
    regions: Arc<Led>,
    /// Writes wait until this sender is dropped.
    ended: watch::Sender<()>,
}

impl WritePause {
    /// Begins a pause. Returns false if another one is in effect.
    pub fn begin(&self, id: u64, regions: Led) -> bool {
        let (mut current, now) = (self.current.lock(), Instant::now());
        if current.as_ref().is_some_and(|pause| now < pause.until) {
            return false;
        }
        let (regions, ended) = (Arc::new(regions), watch::Sender::new(()));
        *current = Some(Pause { id, until: now + MAX_PAUSE, regions, ended });
        self.is_set.store(true, SeqCst);
        true
    }

    /// The regions and the deadline of a pause, or `None` if it has been ended.
    pub fn get(&self, id: u64) -> Option<(Arc<Led>, Instant)> {
        let current = self.current.lock();
        let pause = current.as_ref().filter(|pause| pause.id == id)?;
        Some((Arc::clone(&pause.regions), pause.until))
    }

    /// Ends a pause. Returns whether it was still in effect.
    pub fn end(&self, id: u64) -> bool {
        let mut current = self.current.lock();
        let Some(pause) = current.take_if(|pause| pause.id == id) else { return false };
        self.is_set.store(false, SeqCst);
        Instant::now() < pause.until
    }

    /// Waits until a raw write to the region may be proposed.
    pub async fn admit(&self, region: RegionId) {
        if self.is_set.load(SeqCst) {
            // Box this rare, large future. Otherwise it would enlarge the future of every write.
            Box::pin(self.wait(region)).await;
        }
    }

    async fn wait(&self, region: RegionId) {
        let (id, until, mut ended) = match &*self.current.lock() {
            Some(pause) if pause.regions.contains_key(&region) => {
                (pause.id, pause.until, pause.ended.subscribe())
            }
            _ => return,
        };
        if timeout_at(until, ended.changed()).await.is_err() {
            self.end(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const PAUSED: RegionId = RegionId(1);

    fn paused(id: u64) -> WritePause {
        let pause = WritePause::default();
        assert!(pause.begin(id, Led::from([(PAUSED, (Epoch::default(), Term(1)))])));
        pause
    }

    #[tokio::test]
    async fn a_pause_holds_back_the_writes_of_its_regions_until_its_owner_ends_it() {
        let pause = paused(7);
        assert!(pause.admit(RegionId(2)).now_or_never().is_some());
        let mut write = Box::pin(pause.admit(PAUSED));
        assert!((&mut write).now_or_never().is_none());
        assert!(!pause.begin(8, Led::new()) && !pause.end(8));
        assert!((&mut write).now_or_never().is_none());
        assert!(pause.end(7));
        assert!(write.now_or_never().is_some());
    }

    #[tokio::test]
    async fn a_pause_ends_by_itself_and_its_owner_learns_that() {
        let (began, pause) = (Instant::now(), paused(7));
        pause.admit(PAUSED).await;
        assert!(began.elapsed() >= MAX_PAUSE && MAX_PAUSE < Duration::from_secs(1));
        assert!(!pause.end(7));
        assert!(pause.begin(8, Led::new()));
    }
}
