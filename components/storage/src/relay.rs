//! The relay for raw requests that were routed by rounded boundaries (`esker_rpc::boundaries`).
//!
//! Such a client believes that the raw keys between a region's stored end and its rounded end
//! belong to the region. A scan would skip them, and after an error placement would give the client
//! the same route again. So the store sends each part of the request to the region that holds it,
//! and responds for the whole rounded range. A request is not relayed if the stored range gives the
//! same result.

use std::time::Duration;

use bytes::Bytes;
use esker_model::limits::KEYS_TOP;
use esker_model::{KeyRange, Region, StoreId};
use esker_raftstore::RequestError;
use esker_rpc::admission::responses::{Reservation, ResponsePermit};
use esker_rpc::boundaries::region_error;
use esker_rpc::convert::{bound, end_key};
use esker_rpc::proto::kvrpcpb::{self, KvPair};
use esker_rpc::service::{
    Caller, Procedure, Reply, Request, ScanQuirk, StoreResponse, StoreService,
};
use tokio::time::timeout;
use tonic::Status;

use crate::error::{Refusable, apply_scan_quirk, into_response};
use crate::keys::KeyLayout;
use crate::reads::check_response_size;
use crate::target::context_of;
use crate::{Storage, StorageError};

/// How long placement, or the store of one part, may take to respond.
const PART_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the response to a raw request depends on where its client thinks that the region ends.
pub(crate) fn depends_on_boundaries(request: &Request) -> bool {
    matches!(
        request,
        Request::RawScan(_)
            | Request::RawBatchScan(_)
            | Request::RawChecksum(_)
            | Request::RawDeleteRange(_)
            | Request::RawBatchGet(_)
            | Request::RawBatchPut(_)
            | Request::RawBatchDelete(_)
    )
}

/// One raw request to a region whose rounded range differs from its stored one.
pub(crate) struct Relay {
    storage: Storage,
    region: Region,
    rounded: KeyRange,
    caller: Caller,
    /// Whether some part of a write has been sent.
    has_written: bool,
}

/// The pairs gathered from all parts so far, and their response quota.
struct Gathered {
    pairs: Vec<KvPair>,
    bytes: usize,
    reservation: Reservation,
}

impl Gathered {
    fn add(&mut self, pairs: Vec<KvPair>) -> Result<(), StorageError> {
        self.bytes += pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum::<usize>();
        check_response_size(&self.reservation, self.bytes)?;
        if !self.reservation.try_reserve(self.bytes) {
            return Err(StorageError::QuotaExceeded);
        }
        self.pairs.extend(pairs);
        Ok(())
    }

    fn finish(self) -> (Vec<KvPair>, ResponsePermit) {
        (self.pairs, self.reservation.finish(self.bytes))
    }
}

/// The range of a scan, or `None` if it is empty.
fn scanned(start: &Bytes, end: &Bytes, reverse: bool) -> Option<KeyRange> {
    let (lower, upper) = if reverse { (end, start) } else { (start, end) };
    KeyRange::new(lower.clone(), bound(upper.clone())).ok()
}

fn refused_if(text: String) -> Result<(), StorageError> {
    if text.is_empty() { Ok(()) } else { Err(StorageError::Refused(text)) }
}

impl Relay {
    pub fn new(storage: Storage, region: Region, rounded: KeyRange, caller: Caller) -> Relay {
        Relay { storage, region, rounded, caller, has_written: false }
    }

    /// Whether the request is valid for the rounded range, and the stored range would give a
    /// different result.
    pub fn is_needed(&self, request: &Request) -> bool {
        let any_range = |ranges: &[kvrpcpb::KeyRange], reverse| {
            let ranges =
                ranges.iter().filter_map(|of| scanned(&of.start_key, &of.end_key, reverse));
            ranges.clone().all(|range| self.begins_inside(&range, reverse))
                && ranges.clone().any(|range| self.differs(&range))
        };
        match request {
            Request::RawScan(scan) => {
                scanned(&scan.start_key, &scan.end_key, scan.reverse).is_some_and(|range| {
                    // This client never asks a second region, so let the region refuse a scan that
                    // it cannot serve alone.
                    let stops = self.caller.scans == ScanQuirk::StopsOrWraps
                        && range.end().is_none()
                        && !self.holds_last_key();
                    !stops && self.begins_inside(&range, scan.reverse) && self.differs(&range)
                })
            }
            Request::RawBatchScan(scan) => any_range(&scan.ranges, scan.reverse),
            Request::RawChecksum(sum) => any_range(&sum.ranges, false),
            Request::RawDeleteRange(delete) => scanned(&delete.start_key, &delete.end_key, false)
                .is_some_and(|range| self.rounded.contains_range(&range) && self.differs(&range)),
            Request::RawBatchGet(get) => self.leaves_region(get.keys.iter()),
            Request::RawBatchDelete(delete) => self.leaves_region(delete.keys.iter()),
            Request::RawBatchPut(put) => {
                (put.ttls.len() <= 1 || put.ttls.len() == put.pairs.len())
                    && self.leaves_region(put.pairs.iter().map(|pair| &pair.key))
            }
            _ => false,
        }
    }

    fn holds_last_key(&self) -> bool {
        self.rounded.end().is_none_or(|end| **end == KEYS_TOP)
    }

    fn begins_inside(&self, range: &KeyRange, reverse: bool) -> bool {
        match range.end() {
            _ if !reverse => self.rounded.contains(range.start()),
            Some(upper) => self.rounded.contains_below(Some(upper)),
            None => self.holds_last_key(),
        }
    }

    fn differs(&self, range: &KeyRange) -> bool {
        range.intersection(&self.rounded) != range.intersection(&self.region.range)
    }

    fn leaves_region<'a>(&self, mut keys: impl Iterator<Item = &'a Bytes> + Clone) -> bool {
        keys.clone().all(|key| self.rounded.contains(key) && KeyLayout::Plain.stored(key).is_ok())
            && keys.any(|key| !self.region.contains(key))
    }

    /// Serves a request for which [`Relay::is_needed`] is true.
    pub async fn run(mut self, request: Request) -> Result<StoreResponse, Status> {
        let (reply, permit) = match request {
            Request::RawScan(scan) => {
                let range = kvrpcpb::KeyRange {
                    start_key: scan.start_key.clone(),
                    end_key: scan.end_key.clone(),
                };
                let (kvs, permit) = crate::split_permit(self.scan(&scan, &[range]).await);
                let response = self
                    .respond(kvs.map(|kvs| kvrpcpb::RawScanResponse { kvs, region_error: None }));
                (Reply::RawScan(apply_scan_quirk(response, self.caller.scans)?), permit)
            }
            Request::RawBatchScan(batch) => {
                let kvrpcpb::RawBatchScanRequest { each_limit, key_only, cf, reverse, .. } = batch;
                let limit = each_limit;
                let scan =
                    kvrpcpb::RawScanRequest { limit, key_only, cf, reverse, ..Default::default() };
                let (kvs, permit) = crate::split_permit(self.scan(&scan, &batch.ranges).await);
                let response =
                    kvs.map(|kvs| kvrpcpb::RawBatchScanResponse { kvs, region_error: None });
                (Reply::RawBatchScan(self.respond(response)?), permit)
            }
            Request::RawBatchGet(get) => {
                let (pairs, permit) = crate::split_permit(self.batch_get(get).await);
                let response =
                    pairs.map(|pairs| kvrpcpb::RawBatchGetResponse { pairs, region_error: None });
                (Reply::RawBatchGet(self.respond(response)?), permit)
            }
            Request::RawChecksum(sum) => {
                let response = self.checksum(sum).await;
                (Reply::RawChecksum(self.respond(response)?), ResponsePermit::default())
            }
            Request::RawDeleteRange(delete) => {
                let done = self.delete_range(delete).await;
                (Reply::RawDeleteRange(self.respond_to_write(done)?), ResponsePermit::default())
            }
            Request::RawBatchDelete(delete) => {
                let done = self.batch_delete(delete).await;
                (Reply::RawBatchDelete(self.respond_to_write(done)?), ResponsePermit::default())
            }
            Request::RawBatchPut(put) => {
                let done = self.batch_put(put).await;
                (Reply::RawBatchPut(self.respond_to_write(done)?), ResponsePermit::default())
            }
            other => unreachable!("{} is never relayed", other.name()),
        };
        Ok(StoreResponse { reply, permit })
    }

    fn respond<R: Refusable>(&self, response: Result<R, StorageError>) -> Result<R, Status> {
        into_response(&self.storage, response)
    }

    /// The response to a write. Once a part has been sent, a region error becomes "undetermined",
    /// because any other would promise that nothing was applied.
    fn respond_to_write<R: Refusable>(&self, done: Result<(), StorageError>) -> Result<R, Status> {
        self.respond(match done {
            Err(StorageError::Region(_)) if self.has_written => {
                Err(RequestError::Undetermined(self.region.id).into())
            }
            done => done.map(|()| R::default()),
        })
    }

    fn gather(&self) -> Gathered {
        let reservation = self.storage.reserve_response(self.caller.connection.clone());
        Gathered { pairs: Vec::new(), bytes: 0, reservation }
    }

    async fn scan(
        &self,
        scan: &kvrpcpb::RawScanRequest,
        ranges: &[kvrpcpb::KeyRange],
    ) -> Result<(Vec<KvPair>, ResponsePermit), StorageError> {
        let mut found = self.gather();
        for range in ranges {
            let (mut remaining, mut limit) = (self.clip(range, scan.reverse), scan.limit);
            while limit > 0
                && let Some((part, leader)) = self.next_part(&mut remaining, scan.reverse).await?
            {
                let (lower, upper) = (part.start().clone(), end_key(&part));
                let (start_key, end_key) =
                    if scan.reverse { (upper, lower) } else { (lower, upper) };
                // Do not limit a part's size: a truncated part would leave a gap before the next.
                let max_bytes = 0;
                let part = kvrpcpb::RawScanRequest {
                    start_key,
                    end_key,
                    limit,
                    max_bytes,
                    ..scan.clone()
                };
                let pairs = self.send(&leader, part).await?.kvs;
                limit = limit.saturating_sub(pairs.len() as u32);
                found.add(pairs)?;
            }
        }
        Ok(found.finish())
    }

    async fn checksum(
        &self,
        request: kvrpcpb::RawChecksumRequest,
    ) -> Result<kvrpcpb::RawChecksumResponse, StorageError> {
        let mut total = kvrpcpb::RawChecksumResponse::default();
        for range in &request.ranges {
            let mut remaining = self.clip(range, false);
            while let Some((part, leader)) = self.next_part(&mut remaining, false).await? {
                let (start_key, end_key) = (part.start().clone(), end_key(&part));
                let (ranges, algorithm) =
                    (vec![kvrpcpb::KeyRange { start_key, end_key }], request.algorithm);
                let part = kvrpcpb::RawChecksumRequest { ranges, algorithm, context: None };
                let sum = self.send(&leader, part).await?;
                refused_if(sum.error)?;
                total.checksum ^= sum.checksum;
                total.total_kvs += sum.total_kvs;
                total.total_bytes += sum.total_bytes;
            }
        }
        Ok(total)
    }

    async fn delete_range(
        &mut self,
        request: kvrpcpb::RawDeleteRangeRequest,
    ) -> Result<(), StorageError> {
        let mut remaining = scanned(&request.start_key, &request.end_key, false);
        while let Some((part, leader)) = self.next_part(&mut remaining, false).await? {
            let (start_key, end_key) = (part.start().clone(), end_key(&part));
            let part = kvrpcpb::RawDeleteRangeRequest { start_key, end_key, ..request.clone() };
            self.has_written = true;
            refused_if(self.send(&leader, part).await?.error)?;
        }
        Ok(())
    }

    async fn batch_get(
        &self,
        mut request: kvrpcpb::RawBatchGetRequest,
    ) -> Result<(Vec<KvPair>, ResponsePermit), StorageError> {
        let (mut found, mut remaining) = (self.gather(), std::mem::take(&mut request.keys));
        while let Some((keys, leader)) = self.next_group(&mut remaining, |key| key).await? {
            let part = kvrpcpb::RawBatchGetRequest { keys, max_bytes: 0, ..request.clone() };
            found.add(self.send(&leader, part).await?.pairs)?;
        }
        Ok(found.finish())
    }

    async fn batch_delete(
        &mut self,
        mut request: kvrpcpb::RawBatchDeleteRequest,
    ) -> Result<(), StorageError> {
        let mut remaining = std::mem::take(&mut request.keys);
        while let Some((keys, leader)) = self.next_group(&mut remaining, |key| key).await? {
            let part = kvrpcpb::RawBatchDeleteRequest { keys, ..request.clone() };
            self.has_written = true;
            refused_if(self.send(&leader, part).await?.error)?;
        }
        Ok(())
    }

    async fn batch_put(
        &mut self,
        mut request: kvrpcpb::RawBatchPutRequest,
    ) -> Result<(), StorageError> {
        let (pairs, ttls) = (std::mem::take(&mut request.pairs), std::mem::take(&mut request.ttls));
        let ttl_of = |at: usize| ttls.get(at).or(ttls.first()).copied().unwrap_or(request.ttl);
        let mut remaining: Vec<_> =
            pairs.into_iter().enumerate().map(|(at, pair)| (pair, ttl_of(at))).collect();
        while let Some((group, leader)) =
            self.next_group(&mut remaining, |(pair, _)| &pair.key).await?
        {
            let (pairs, ttls) = group.into_iter().unzip();
            let part = kvrpcpb::RawBatchPutRequest { pairs, ttls, ..request.clone() };
            self.has_written = true;
            refused_if(self.send(&leader, part).await?.error)?;
        }
        Ok(())
    }

    fn clip(&self, range: &kvrpcpb::KeyRange, reverse: bool) -> Option<KeyRange> {
        scanned(&range.start_key, &range.end_key, reverse)?.intersection(&self.rounded)
    }

    /// Removes the part that lies in one region from the start of `remaining`, or from its end if
    /// `reverse` is set.
    async fn next_part(
        &self,
        remaining: &mut Option<KeyRange>,
        reverse: bool,
    ) -> Result<Option<(KeyRange, Leader)>, StorageError> {
        let Some(range) = remaining.take() else { return Ok(None) };
        let top = Bytes::from_static(&KEYS_TOP);
        let key = if reverse { range.end().unwrap_or(&top) } else { range.start() };
        let leader = self.locate(key, reverse).await?;
        let held = &leader.region.range;
        let beyond = if reverse {
            KeyRange::new(Bytes::new(), Some(held.start().clone())).ok()
        } else {
            held.end().cloned().map(KeyRange::from)
        };
        *remaining = beyond.and_then(|beyond| beyond.intersection(&range));
        Ok(Some((range.intersection(held).ok_or_else(|| self.retry())?, leader)))
    }

    /// Removes the items that belong to one region from a batch, and returns them.
    async fn next_group<T>(
        &self,
        remaining: &mut Vec<T>,
        key: fn(&T) -> &Bytes,
    ) -> Result<Option<(Vec<T>, Leader)>, StorageError> {
        let Some(first) = remaining.first().map(|first| key(first).clone()) else {
            return Ok(None);
        };
        let leader = self.locate(&first, false).await?;
        let group = remaining.extract_if(.., |item| leader.region.contains(key(item))).collect();
        Ok(Some((group, leader)))
    }

    /// The region that holds a key, or the keys just below it.
    async fn locate(&self, key: &Bytes, below: bool) -> Result<Leader, StorageError> {
        let found = timeout(PART_TIMEOUT, self.storage.shared.cluster.locate(key.clone(), below));
        let holds = |range: &KeyRange| {
            if below { range.contains_below(Some(key)) } else { range.contains(key) }
        };
        match found.await {
            Ok(Ok((region, store))) if holds(&region.range) => Ok(Leader { region, store }),
            _ => Err(self.retry()),
        }
    }

    async fn send<P: Procedure>(
        &self,
        leader: &Leader,
        mut part: P,
    ) -> Result<P::Response, StorageError> {
        part.set_context(context_of(leader.region.id, leader.region.epoch));
        let reply = async {
            if leader.store != self.storage.store_id() {
                let reply = self.storage.shared.cluster.call_store(leader.store, part.into()).await;
                return reply.map_err(|_| self.retry());
            }
            match self.storage.handle(part.into(), Caller::default()).await {
                Ok(response) => Ok(response.reply),
                Err(status) => Err(StorageError::Refused(status.message().to_owned())),
            }
        };
        let mut reply = timeout(PART_TIMEOUT, reply).await.map_err(|_| self.retry())??;
        match region_error(&mut reply) {
            Some(error) if error.raft_entry_too_large.is_some() => {
                Err(StorageError::Refused(std::mem::take(&mut error.message)))
            }
            Some(_) => Err(self.retry()),
            None => P::response(reply).ok_or_else(|| self.retry()),
        }
    }

    /// An error after which every client pauses and sends its request again.
    fn retry(&self) -> StorageError {
        RequestError::NotLeader { region: self.region.id, leader: None }.into()
    }
}

/// A region and the store that leads it.
struct Leader {
    region: Region,
    store: StoreId,
}
