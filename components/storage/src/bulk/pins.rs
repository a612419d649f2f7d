//! Pins: the region views that a store keeps between the requests of a raw export. The `RawPin`
//! request creates, renews and releases them.
//!
//! Raw keys have no versions, so only an engine snapshot preserves a region's earlier state. A
//! pinned view stays readable when its region splits, merges or leaves the store. It keeps
//! overwritten data on disk, so a pin expires unless its client renews it.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use esker_model::KeyRange;
use esker_raftstore::{RegionSnapshot, RequestError};
use esker_rpc::convert::{end_key, key_range};
use esker_rpc::proto::bulkpb::raw_pin_request::Step;
use esker_rpc::proto::bulkpb::{RawPinRequest, RawPinResponse};
use esker_rpc::proto::esker::KeyBounds;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::pause::Led;
use crate::target::context_of;
use crate::{Storage, StorageError};

/// How long a pin lasts after its last use: the default, and the maximum that a resumable backup
/// may ask for.
const PIN_TTL: Duration = Duration::from_secs(30);
const MAX_PIN_TTL: Duration = Duration::from_secs(24 * 3_600);

/// The maximum number of pins on a store. A pin may hold a view of every region.
const MAX_PINS: usize = 256;

/// How long leaders may take to confirm their leadership before a pause.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Pins(Mutex<BTreeMap<u64, Pin>>);

struct Pin {
    /// Sorted by start key.
    views: Vec<RegionSnapshot>,
    /// The time by which all chunks of the export decide whether a value has expired.
    now_s: u64,
    ttl: Duration,
    expires_at: Instant,
    /// Dropping it ends the task that waits for the pin to expire.
    _released: oneshot::Sender<()>,
}

impl Pins {
    pub fn insert(
        self: &Arc<Self>,
        id: u64,
        mut views: Vec<RegionSnapshot>,
        now_s: u64,
    ) -> Result<(), StorageError> {
        views.sort_by(|a, b| a.descriptor().range.start().cmp(b.descriptor().range.start()));
        let mut pins = self.0.lock();
        // Refuse a second set of views under one id: the export would mix two points in time.
        if pins.len() >= MAX_PINS || pins.contains_key(&id) {
            let reason = format!("the store keeps up to {MAX_PINS} views for raw exports");
            return Err(RequestError::ServerIsBusy { reason }.into());
        }
        let (expires_at, (_released, released)) = (Instant::now() + PIN_TTL, oneshot::channel());
        pins.insert(id, Pin { views, now_s, ttl: PIN_TTL, expires_at, _released });
        tokio::spawn(Pins::expire(Arc::downgrade(self), id, expires_at, released));
        Ok(())
    }

    /// Renews a pin for at least `ttl` from now. Returns whether the pin exists.
    fn renew(&self, id: u64, ttl: Duration) -> bool {
        let mut pins = self.0.lock();
        let Some(pin) = pins.get_mut(&id) else { return false };
        pin.ttl = ttl.clamp(pin.ttl, MAX_PIN_TTL);
        pin.expires_at = Instant::now() + pin.ttl;
        true
    }

    /// The pin's view that contains `key`, and the pin's time for expiry checks.
    pub fn view(&self, id: u64, key: &Bytes) -> Option<(RegionSnapshot, u64)> {
        self.renew(id, PIN_TTL);
        let pins = self.0.lock();
        let pin = pins.get(&id)?;
        let above = pin.views.partition_point(|view| view.descriptor().range.start() <= key);
        let view = pin.views[..above].last().filter(|view| view.descriptor().contains(key))?;
        Some((view.clone(), pin.now_s))
    }

    fn release(&self, id: u64) {
        // Drop the views after the lock is released.
        let _released = self.0.lock().remove(&id);
    }

    async fn expire(
        pins: Weak<Self>,
        id: u64,
        mut at: Instant,
        mut released: oneshot::Receiver<()>,
    ) {
        while timeout_at(at, &mut released).await.is_err() {
            let Some(pins) = pins.upgrade() else { return };
            let renewed = pins.0.lock().get(&id).map(|pin| pin.expires_at);
            match renewed {
                Some(later) if later > at => at = later,
                _ => return pins.release(id),
            }
        }
    }
}

pub(crate) async fn raw_pin(
    storage: &Storage,
    request: RawPinRequest,
) -> Result<RawPinResponse, StorageError> {
    storage.check_cluster(request.context.as_ref())?;
    let (bulk, id) = (&storage.shared.bulk, request.pin);
    let step = Step::try_from(request.step)
        .map_err(|_| StorageError::Refused(format!("unknown pin step {}", request.step)))?;
    let bounds = request.range.unwrap_or_default();
    let range = key_range(bounds.start_key, bounds.end_key)?;
    let mut response = RawPinResponse::default();
    match step {
        Step::Renew => {
            response.is_lost = !bulk.pins.renew(id, Duration::from_millis(request.ttl_ms));
        }
        Step::Resume => {
            response.is_lost = !bulk.pins.renew(id, PIN_TTL);
            let pins = bulk.pins.0.lock();
            response.ranges = pins.get(&id).map(|pin| ranges(&pin.views)).unwrap_or_default();
        }
        Step::Release => {
            bulk.pause.end(id);
            bulk.pins.release(id);
        }
        Step::Prepare => {
            let until = Instant::now() + PREPARE_TIMEOUT;
            response.ranges = ranges(&views(storage, &led(storage, &range), until).await);
        }
        Step::Pause => {
            if !bulk.pause.begin(id, led(storage, &range)) {
                let reason = "another backup has paused raw writes".to_owned();
                return Err(RequestError::ServerIsBusy { reason }.into());
            }
        }
        Step::Pin => match paused_views(storage, id).await {
            Some(views) => {
                response.ranges = ranges(&views);
                bulk.pins.insert(id, views, storage.time_s().ok_or(StorageError::TimeUnknown)?)?;
            }
            None => response.is_lost = true,
        },
    }
    Ok(response)
}

fn ranges(views: &[RegionSnapshot]) -> Vec<KeyBounds> {
    let ranges = views.iter().map(|view| &view.descriptor().range);
    ranges
        .map(|range| KeyBounds { start_key: range.start().clone(), end_key: end_key(range) })
        .collect()
}

/// The regions of a range that this store believes it leads. It asks no quorum, so that a pause begins at once.
/// A later view with the same term proves that the store has led the region ever since.
fn led(storage: &Storage, range: &KeyRange) -> Led {
    let mut regions = Led::new();
    storage.store().delegates().for_each(|delegate| {
        let region = delegate.descriptor();
        if delegate.leads() && region.range.overlaps(range) {
            regions.insert(region.id, (region.epoch, delegate.last_lease_term()));
        }
    });
    regions
}

/// Takes views of the paused regions, and ends the pause. Returns `None` if it had already ended.
///
/// A region whose range or term has changed is left out, because it may have accepted a write that
/// the pause did not hold back.
async fn paused_views(storage: &Storage, id: u64) -> Option<Vec<RegionSnapshot>> {
    let pause = &storage.shared.bulk.pause;
    let (led, until) = pause.get(id)?;
    let mut views = views(storage, &led, until).await;
    views.retain(|view| {
        let region = view.descriptor();
        let (epoch, term) = led[&region.id];
        region.epoch.is_same_range(epoch) && view.term() == Some(term)
    });
    pause.end(id).then_some(views)
}

/// Linearizable views of the regions. A region that cannot provide one in time is left out.
async fn views(storage: &Storage, regions: &Led, until: Instant) -> Vec<RegionSnapshot> {
    let mut pending = Vec::with_capacity(regions.len());
    for (&region, &(epoch, _)) in regions {
        let Ok(target) = storage.target(Some(&context_of(region, epoch))) else { continue };
        pending.push(timeout_at(until, storage.view(target)));
    }
    join_all(pending).await.into_iter().flatten().flatten().collect()
}
