//! The export of raw pairs, which have no versions: from views that the stores pin.
//!
//! A [`RawView`] is one region at one moment. A [`RawCut`] is all regions at the same moment. To
//! take a cut, every store pauses new raw writes. Once all have paused, each pins views of the
//! regions that it leads, and resumes writes. A timestamp is taken during the pause, so that
//! transactional keys can be read as of the same moment.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use esker_common::backoff::Backoff;
use esker_common::text::display_key;
use esker_model::{KeyRange, StoreId, Timestamp};
use esker_rpc::convert::key_range;
use esker_rpc::proto::bulkpb::raw_pin_request::Step;
use esker_rpc::proto::bulkpb::{RawExportRequest, RawExportResponse, RawPinRequest};
use esker_rpc::proto::esker::KeyBounds;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::{BulkClient, BulkError, Entry, Family, Renewal, bounds, inner_bound};
use crate::KvClient;
use crate::error::{ClientError, waited_since};
use crate::kv::{At, NoResponse, RegionRequest, Route, attempt_timeout};

/// How long a store may take for a step of a cut.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a store or placement may take while other stores are paused. A pause ends by itself after 800 ms.
const PAUSE_TIMEOUT: Duration = Duration::from_millis(400);

/// How long the store of a single view may be unreachable. Then it is faster to read the region again elsewhere.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The backoff between attempts at a cut, each of which may delay writes, and between attempts at a
/// chunk.
const CUT_BACKOFF: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(2));
const CHUNK_BACKOFF: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(500));

/// The raw pairs of a part of one region, as they were at one moment. Its store keeps them until this is dropped.
pub struct RawView {
    client: BulkClient,
    range: KeyRange,
    remainder: Option<KeyRange>,
    store: StoreId,
    pin: u64,
    /// The first chunk, which arrived with the view.
    first: Option<(Family, Vec<Entry>)>,
    /// Where the next chunk begins.
    position: Option<(Family, Bytes)>,
    unreachable_timeout: Duration,
    _renewal: Option<Arc<PinRenewal>>,
}

/// The raw pairs of a range as they were at one moment in all regions: see [`BulkClient::raw_cut`]. Cheap to clone.
#[derive(Clone)]
pub struct RawCut {
    client: BulkClient,
    pin: u64,
    timestamp: Timestamp,
    /// The pinned regions, in the order of their keys.
    regions: Arc<[(KeyRange, StoreId)]>,
    renewal: Arc<PinRenewal>,
}

/// Renews a pin on its stores until it is dropped.
struct PinRenewal {
    stores: Vec<StoreId>,
    /// How long the pin outlasts the drop. With zero, the drop releases it.
    ttl_ms: Arc<AtomicU64>,
    _task: Renewal,
}

/// Divides a range at a region's end, into the part inside the region and the rest.
fn divide(range: &KeyRange, region_end: Option<&Bytes>) -> (KeyRange, Option<KeyRange>) {
    let end = region_end.and_then(inner_bound).filter(|end| range.contains(end));
    let Some(Ok(part)) = end.map(|end| KeyRange::new(range.start().clone(), Some(end.clone())))
    else {
        return (range.clone(), None);
    };
    (part, end.and_then(|end| range.intersection(&KeyRange::from(end.clone()))))
}

/// The first key of a range that none of these sorted regions holds.
fn first_gap(regions: &[(KeyRange, StoreId)], range: &KeyRange) -> Option<Bytes> {
    let mut left = Some(range.clone());
    while let Some(range) = left {
        let Some((region, _)) = holder(regions, range.start()) else {
            return Some(range.start().clone());
        };
        left = divide(&range, region.end()).1;
    }
    None
}

fn holder<'a>(regions: &'a [(KeyRange, StoreId)], key: &Bytes) -> Option<&'a (KeyRange, StoreId)> {
    let above = regions.partition_point(|(region, _)| region.start() <= key);
    regions[..above].last().filter(|(region, _)| region.contains(key))
}

/// Where the chunk after this one begins.
fn next_position(response: &RawExportResponse) -> Result<Option<(Family, Bytes)>, BulkError> {
    let Some(number) = response.next_family else { return Ok(None) };
    match Family::ALL.into_iter().find(|family| family.to_wire() == number) {
        Some(family) => Ok(Some((family, response.next_key.clone()))),
        None => Err(BulkError::Unsupported {
            reason: format!(
                "a store has column family {number}: use the cluster's release of Esker"
            ),
        }),
    }
}

/// Sends one step of a cut to all stores concurrently. Returns the stores that accepted it, and
/// their regions in key order.
async fn step(
    kv: &KvClient,
    stores: &[StoreId],
    request: RawPinRequest,
    timeout: Duration,
) -> (Vec<StoreId>, Vec<(KeyRange, StoreId)>) {
    let mut calls = Vec::with_capacity(stores.len());
    for store in stores {
        calls.push(kv.call_store(*store, request.clone(), timeout));
    }
    let (mut done, mut regions) = (Vec::new(), Vec::new());
    for (store, response) in stores.iter().zip(join_all(calls).await) {
        let Ok(response) = response else { continue };
        if response.region_error.is_none() && response.error.is_empty() && !response.is_lost {
            done.push(*store);
            let read = |keys: KeyBounds| key_range(keys.start_key, keys.end_key).ok();
            regions.extend(response.ranges.into_iter().filter_map(read).map(|keys| (keys, *store)));
        }
    }
    regions.sort_by(|a: &(KeyRange, StoreId), b| a.0.start().cmp(b.0.start()));
    (done, regions)
}

fn renew(kv: KvClient, stores: Vec<StoreId>, pin: u64) -> Arc<PinRenewal> {
    let ttl_ms = Arc::<AtomicU64>::default();
    let (renewed, ttl) = (stores.clone(), Arc::clone(&ttl_ms));
    let task = Renewal::spawn(move |is_dropped| {
        let (kv, stores, ttl_ms) = (kv.clone(), renewed.clone(), ttl.load(Relaxed));
        let kind = if is_dropped && ttl_ms == 0 { Step::Release } else { Step::Renew };
        let request = RawPinRequest { pin, step: kind.into(), ttl_ms, ..Default::default() };
        async move { drop(step(&kv, &stores, request, STORE_TIMEOUT).await) }
    });
    Arc::new(PinRenewal { stores, ttl_ms, _task: task })
}

impl BulkClient {
    /// A view of the part of a range that lies in its first region. It has every write that was
    /// acknowledged before this call. Continue with its [`remainder`](RawView::remainder).
    pub async fn raw_view(&self, range: KeyRange) -> Result<RawView, BulkError> {
        self.view_from(Family::Default, range).await
    }

    async fn view_from(&self, family: Family, range: KeyRange) -> Result<RawView, BulkError> {
        // Each attempt has its own pin, so that a late attempt cannot be mistaken for the one being
        // read.
        let request = |_: &Route| RawExportRequest {
            range: Some(bounds(&range)),
            pin: rand::random(),
            is_first: true,
            family: family.to_wire(),
            max_bytes: self.chunk_bytes,
            ..Default::default()
        };
        let (route, response) = self.kv().call_region_at(At::Key, range.start(), request).await?;
        let (store, pin, position) = (route.leader.store, response.pin, next_position(&response)?);
        let (range, remainder) = divide(&range, Some(&response.end_key));
        Ok(RawView {
            client: self.clone(),
            range,
            remainder,
            store,
            pin,
            first: Some((family, response.entries.into_iter().map(Entry::from_wire).collect())),
            _renewal: position.is_some().then(|| renew(self.kv().clone(), vec![store], pin)),
            position,
            unreachable_timeout: UNREACHABLE_TIMEOUT,
        })
    }

    pub(super) async fn first_raw_key(
        &self,
        family: Family,
        range: KeyRange,
    ) -> Result<Option<Bytes>, BulkError> {
        let mut left = Some(range);
        while let Some(range) = left {
            let mut view = self.view_from(family, range).await?;
            left = view.remainder();
            if let Some(first) =
                view.first.take().and_then(|(_, entries)| entries.into_iter().next())
            {
                return Ok(Some(first.key));
            }
            // The chunk had only expired pairs.
            if let Some((_, key)) = view.position.take().filter(|(next, _)| *next == family) {
                left = KeyRange::new(key, left.as_ref().unwrap_or(&view.range).end().cloned()).ok();
            }
        }
        Ok(None)
    }

    /// A cut of the raw keys of a range. It has every write that was acknowledged before its
    /// [timestamp](RawCut::timestamp) was issued, and none that began after that.
    ///
    /// Raw writes to the range wait meanwhile, usually for a few milliseconds and never for more
    /// than 800. Reads and transactions continue. Stores that lead no part of the range may be
    /// down.
    pub async fn raw_cut(&self, range: KeyRange) -> Result<RawCut, BulkError> {
        let (started, mut backoff) = (Instant::now(), Backoff::new(CUT_BACKOFF.0, CUT_BACKOFF.1));
        loop {
            let gap = match self.try_cut(&range).await? {
                Ok(cut) => return Ok(cut),
                Err(gap) => gap,
            };
            if started.elapsed() >= self.kv().deadline {
                return Err(BulkError::Client(ClientError::Deadline {
                    call: "consistent export",
                    key: gap,
                    waited: waited_since(started),
                    reason:
                        "its region's leader or placement did not respond within a pause of writes"
                            .into(),
                }));
            }
            sleep(backoff.step()).await;
        }
    }

    /// One attempt at a cut. It fails with a key that no store could pin.
    async fn try_cut(&self, range: &KeyRange) -> Result<Result<RawCut, Bytes>, BulkError> {
        let (kv, pin) = (self.kv(), rand::random());
        let request = |kind: Step| RawPinRequest {
            pin,
            step: kind.into(),
            range: Some(bounds(range)),
            ..Default::default()
        };
        let stores = self.stores().await?;
        // Prepare first, so that no write is paused for a store that is down or for a cut that
        // cannot succeed.
        let (stores, led) = step(kv, &stores, request(Step::Prepare), STORE_TIMEOUT).await;
        if let Some(gap) = first_gap(&led, range) {
            return Ok(Err(gap));
        }
        let renewal = renew(kv.clone(), stores.clone(), pin);
        let (paused, _) = step(kv, &stores, request(Step::Pause), PAUSE_TIMEOUT).await;
        // A store pins only if its pause has lasted until then, so the timestamp lies within every pause.
        let Ok(timestamp) = timeout(PAUSE_TIMEOUT, self.txn.timestamp()).await else {
            return Ok(Err(range.start().clone()));
        };
        let timestamp = timestamp?;
        let (_, regions) = step(kv, &paused, request(Step::Pin), STORE_TIMEOUT).await;
        if let Some(gap) = first_gap(&regions, range) {
            return Ok(Err(gap));
        }
        Ok(Ok(RawCut { client: self.clone(), pin, timestamp, regions: regions.into(), renewal }))
    }

    /// Reopens a cut that was [kept](RawCut::keep_for). The stores may have lost part or all of it.
    pub async fn resume_cut(&self, id: u64, timestamp: Timestamp) -> Result<RawCut, BulkError> {
        let request = RawPinRequest { pin: id, step: Step::Resume.into(), ..Default::default() };
        let (stores, regions) =
            step(self.kv(), &self.stores().await?, request, STORE_TIMEOUT).await;
        let renewal = renew(self.kv().clone(), stores, id);
        Ok(RawCut { client: self.clone(), pin: id, timestamp, regions: regions.into(), renewal })
    }

    async fn stores(&self) -> Result<Vec<StoreId>, BulkError> {
        let stores = self.placement().calls().get_stores(true).await?;
        Ok(stores.into_iter().map(|store| StoreId(store.id)).collect())
    }
}

impl RawCut {
    /// The id that [`BulkClient::resume_cut`] takes.
    pub fn id(&self) -> u64 {
        self.pin
    }

    /// The moment of the cut. The transactional keys at this timestamp and the cut are one state of the cluster.
    pub fn timestamp(&self) -> Timestamp {
        self.timestamp
    }

    /// Whether the cut has views of all keys of a range.
    pub fn covers(&self, range: &KeyRange) -> bool {
        first_gap(&self.regions, range).is_none()
    }

    /// Makes the stores keep the cut for this long after it is dropped or this process dies: from
    /// 30 s to a day.
    pub async fn keep_for(&self, time: Duration) {
        let ttl_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        self.send(Step::Renew, ttl_ms).await;
    }

    /// Releases the cut now, for all its readers.
    pub async fn release(&self) {
        self.send(Step::Release, 0).await;
    }

    async fn send(&self, kind: Step, ttl_ms: u64) {
        self.renewal.ttl_ms.store(ttl_ms, Relaxed);
        let request =
            RawPinRequest { pin: self.pin, step: kind.into(), ttl_ms, ..Default::default() };
        step(self.client.kv(), &self.renewal.stores, request, STORE_TIMEOUT).await;
    }

    /// The view of the part of a range that lay in its first region. It keeps the cut from being released.
    ///
    /// # Errors
    /// [`BulkError::Declined`] for a range that begins outside of the cut.
    pub fn view(&self, range: KeyRange) -> Result<RawView, BulkError> {
        let Some((region, store)) = holder(&self.regions, range.start()) else {
            let reason = format!("key {} is outside of the cut", display_key(range.start()));
            return Err(BulkError::Declined { reason });
        };
        let (range, remainder) = divide(&range, region.end());
        Ok(RawView {
            client: self.client.clone(),
            range,
            remainder,
            store: *store,
            pin: self.pin,
            first: None,
            position: Some((Family::Default, Bytes::new())),
            unreachable_timeout: self.client.kv().deadline,
            _renewal: Some(Arc::clone(&self.renewal)),
        })
    }
}

impl RawView {
    /// The keys that the view covers.
    pub fn range(&self) -> &KeyRange {
        &self.range
    }

    /// The rest of the requested range, beyond this view.
    pub fn remainder(&self) -> Option<KeyRange> {
        self.remainder.clone()
    }

    /// The next chunk, which may be empty; `None` at the end. The families follow each other as in [`Family::ALL`],
    /// and keys ascend in each. Pairs that had expired when the view was taken are left out.
    ///
    /// # Errors
    /// [`BulkError::ViewLost`] if the store has stopped. Discard what the view has returned, and take another.
    pub async fn next(&mut self) -> Result<Option<(Family, Vec<Entry>)>, BulkError> {
        if let Some(first) = self.first.take() {
            return Ok(Some(first));
        }
        let Some((family, from_key)) = self.position.clone() else { return Ok(None) };
        let response = self.read(family, from_key).await?;
        self.position = next_position(&response)?;
        Ok(Some((family, response.entries.into_iter().map(Entry::from_wire).collect())))
    }

    async fn read(&self, family: Family, from_key: Bytes) -> Result<RawExportResponse, BulkError> {
        let (kv, store) = (self.client.kv(), self.store);
        let request = RawExportRequest {
            context: None,
            range: Some(bounds(&self.range)),
            pin: self.pin,
            is_first: false,
            family: family.to_wire(),
            from_key,
            max_bytes: self.client.chunk_bytes,
        };
        let timeout = attempt_timeout(RawExportRequest::RESPONSE_BYTES);
        let (started, mut backoff) =
            (Instant::now(), Backoff::new(CHUNK_BACKOFF.0, CHUNK_BACKOFF.1));
        loop {
            let mut response = match kv.call_store(store, request.clone(), timeout).await {
                Ok(response) => response,
                Err(NoResponse::Refused(reason)) => return Err(BulkError::Declined { reason }),
                Err(NoResponse::Unreachable(reason)) => {
                    if started.elapsed() >= self.unreachable_timeout {
                        return Err(BulkError::ViewLost { reason });
                    }
                    sleep(backoff.step()).await;
                    continue;
                }
            };
            let reason = match RawExportRequest::region_error(&mut response) {
                Some(error)
                    if error.server_is_busy.is_some() && started.elapsed() < kv.deadline =>
                {
                    sleep(backoff.step()).await;
                    continue;
                }
                Some(error) => format!("store {store}: {}", error.message),
                None if response.is_lost => {
                    format!("store {store} was restarted, or let it expire")
                }
                None if response.error.is_empty() => return Ok(response),
                None => {
                    let reason = format!("store {store} cannot export: {}", response.error);
                    return Err(BulkError::Declined { reason });
                }
            };
            return Err(BulkError::ViewLost { reason });
        }
    }
}

#[cfg(test)]
mod tests {
    use esker_model::limits::KEYS_TOP;

    use super::*;

    fn range(start: &'static [u8], end: &'static [u8]) -> KeyRange {
        key_range(start.into(), end.into()).unwrap()
    }

    #[test]
    fn a_cut_needs_every_region_of_its_range_but_the_one_above_all_keys() {
        let regions = [range(b"", b"c"), range(b"c", b"f"), range(b"m", &KEYS_TOP)];
        let regions = regions.map(|region| (region, StoreId(1)));
        assert_eq!(first_gap(&regions, &range(b"a", b"f")), None);
        assert_eq!(first_gap(&regions, &range(b"n", b"")), None);
        assert_eq!(first_gap(&regions, &KeyRange::all()), Some("f".into()));
        assert_eq!(first_gap(&regions, &range(b"g", b"z")), Some("g".into()));
    }
}
