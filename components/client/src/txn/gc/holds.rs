//! GC holds, which keep automatic garbage collection behind the live transactions and snapshots of
//! one client.
//!
//! Each transaction and snapshot registers its timestamp here, in memory. While one of them is
//! older than [`MIN_HOLD_AGE`], a task reports the oldest timestamp to placement every second. So
//! short transactions cost no request. Placement forgets a report that is not repeated, so a dead
//! client holds nothing for long.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use esker_model::Timestamp;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use crate::PlacementClient;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Younger holds need no report, because the safe point always trails the present by more than this
/// age plus one report interval.
const MIN_HOLD_AGE: Duration = Duration::from_millis(500);

/// The holds of one client.
#[derive(Default)]
pub(in crate::txn) struct Holds(Mutex<State>);

#[derive(Default)]
struct State {
    /// When each hold was taken, by its timestamp and a serial number.
    live: BTreeMap<(Timestamp, u64), Instant>,
    serial: u64,
    /// Whether a [`Reporter`] exists, or none is to be started.
    is_reported: bool,
}

/// Keeps a timestamp readable until it is dropped.
pub(in crate::txn) struct Hold {
    holds: Arc<Holds>,
    key: (Timestamp, u64),
}

impl Holds {
    /// Holds that are never reported, for a placement driver that does not serve the call.
    pub fn unreported() -> Self {
        Holds(Mutex::new(State { is_reported: true, ..State::default() }))
    }

    pub fn take(self: &Arc<Self>, at: Timestamp, placement: &PlacementClient) -> Hold {
        let (now, mut state) = (Instant::now(), self.0.lock());
        state.serial += 1;
        let key = (at, state.serial);
        state.live.insert(key, now);
        drop(state);
        self.ensure_reported(placement);
        Hold { holds: Arc::clone(self), key }
    }

    /// Starts the reporter unless it is running. Outside a runtime, that is deferred to the next
    /// call.
    pub fn ensure_reported(self: &Arc<Self>, placement: &PlacementClient) {
        let mut state = self.0.lock();
        if !state.is_reported
            && let Ok(runtime) = Handle::try_current()
        {
            state.is_reported = true;
            drop(state);
            runtime.spawn(Reporter(Some(Arc::clone(self))).run(placement.clone()));
        }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.holds.0.lock().live.remove(&self.key);
    }
}

/// The task that reports. If its runtime ends first, another one may start.
struct Reporter(Option<Arc<Holds>>);

impl Reporter {
    /// Ends when nothing is held any more.
    async fn run(mut self, placement: PlacementClient) {
        let Some(holds) = self.0.clone() else { return };
        let (mut client_id, mut reported, mut safe_point) = (None, None, Timestamp::ZERO);
        loop {
            sleep(REPORT_INTERVAL).await;
            let oldest = {
                let mut state = holds.0.lock();
                if state.live.is_empty() && reported.is_none() {
                    (state.is_reported, self.0) = (false, None);
                    return;
                }
                // Holds below the safe point are already lost, and must not stop collection.
                let readable = || state.live.range((safe_point, 0)..(Timestamp::MAX, 0));
                let is_due = readable().any(|(_, taken)| taken.elapsed() >= MIN_HOLD_AGE);
                readable().next().map(|((at, _), _)| *at).filter(|_| is_due)
            };
            if oldest.is_some() || reported.is_some() {
                let client_id = *client_id.get_or_insert_with(rand::random);
                match placement.calls().hold_snapshots(client_id, oldest).await {
                    Ok(point) => safe_point = point.min(Timestamp::MAX.previous()),
                    Err(error) => tracing::debug!(%error, "the oldest snapshot was not reported"),
                }
            }
            reported = oldest;
        }
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        if let Some(holds) = &self.0 {
            holds.0.lock().is_reported = false;
        }
    }
}
