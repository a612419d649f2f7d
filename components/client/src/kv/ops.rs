//! The raw key-value operations of [`KvClient`]: each becomes requests to one or more regions.

use std::time::Duration;

use bytes::Bytes;
use esker_mutants::bug;
use esker_rpc::convert::end_key;
use esker_rpc::proto::kvrpcpb::*;
use parking_lot::Mutex;

use super::cache::Route;
use super::dedup::unknown;
use super::lookup::At;
use super::page::{MAX_PAGE_BYTES, unread_keys};
use super::request::{Form, RegionRequest};
use super::{FanOut, KvClient};
use crate::error::ClientError;
use crate::range::{IntoKeyRange, owned};

/// The most pairs that a scan fetches in one request.
pub(crate) const MAX_SCAN_PAGE: u32 = 1024;

/// A key and its value.
pub type Pair = (Bytes, Bytes);

/// The result of a compare-and-swap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Swap {
    /// Whether the value was the expected one, and is now the new one.
    pub swapped: bool,
    /// The value before the swap; `None` if there was none.
    pub previous: Option<Bytes>,
}

/// The remaining time to live of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyTtl {
    /// The key does not exist.
    NotFound,
    /// The value never expires.
    Never,
    /// The value expires after this time, in whole seconds.
    Left(Duration),
}

impl KvClient {
    /// A key's value; `None` if there is none. Sees every write that was acknowledged before. A
    /// value may be empty.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, ClientError> {
        let key = owned(key);
        let make = |_: &Route| RawGetRequest { key: key.clone(), ..Default::default() };
        let operation = self.operation().named("kv.get", &key);
        let (_, response) = operation.run(self.call_region_at(At::Key, &key, make)).await?;
        Ok((!response.not_found).then_some(response.value))
    }

    /// Writes a value that never expires, replacing any value that the key has.
    pub async fn put(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<(), ClientError> {
        self.put_with_ttl(key, value, 0).await
    }

    /// Writes a value that expires after `ttl` seconds; 0 means never. The time begins when a store
    /// takes the request, and is rounded up to a whole second.
    pub async fn put_with_ttl(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: u64,
    ) -> Result<(), ClientError> {
        let (key, value) = (owned(key), owned(value));
        let make = |_: &Route| RawPutRequest {
            key: key.clone(),
            value: value.clone(),
            ttl,
            ..Default::default()
        };
        let operation = self.operation().named("kv.put", &key);
        operation.run(self.call_region_at(At::Key, &key, make)).await.map(|_| ())
    }

    /// Removes a key, whether it exists or not.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<(), ClientError> {
        let key = owned(key);
        let request = RawDeleteRequest { key: key.clone(), ..Default::default() };
        self.operation()
            .named("kv.delete", &key)
            .run(self.call_region(&key, request))
            .await
            .map(drop)
    }

    /// The remaining time to live of a key.
    pub async fn get_ttl(&self, key: impl AsRef<[u8]>) -> Result<KeyTtl, ClientError> {
        let key = owned(key);
        let request = RawGetKeyTtlRequest { key: key.clone(), ..Default::default() };
        let operation = self.operation().named("kv.get_ttl", &key);
        let response = operation.run(self.call_region(&key, request)).await?;
        Ok(match response {
            RawGetKeyTtlResponse { not_found: true, .. } => KeyTtl::NotFound,
            RawGetKeyTtlResponse { ttl: 0, .. } => KeyTtl::Never,
            RawGetKeyTtlResponse { ttl, .. } => KeyTtl::Left(Duration::from_secs(ttl)),
        })
    }

    /// Atomically writes `value` if the key's value is `expected`, where `None` means that the key
    /// has no value. The new value never expires, even if the previous one had a time to live.
    ///
    /// The request is not retried once it may have been applied, because the retry could find the
    /// first attempt's value. So [`ClientError::OutcomeUnknown`] is more common than for other
    /// writes. If no value is ever written twice, a second swap settles the outcome, unless another
    /// client has written since:
    ///
    /// ```no_run
    /// # use esker_client::{ClientError, KvClient};
    /// use bytes::Bytes;
    ///
    /// /// Whether the key's value became `next`, which no other write of the key ever contains.
    /// /// `None` if that cannot be said any more, because the key has a third value by now.
    /// async fn swap(
    ///     client: &KvClient,
    ///     now: Bytes,
    ///     next: Bytes,
    /// ) -> Result<Option<bool>, ClientError> {
    ///     match client.compare_and_swap("counter", Some(now.clone()), next.clone()).await {
    ///         Ok(swap) => Ok(Some(swap.swapped)),
    ///         Err(ClientError::OutcomeUnknown { .. }) => {
    ///             // Of the two attempts at most one takes effect, in whatever order they come. An
    ///             // error here leaves the outcome unknown, whichever error it is.
    ///             let again = client.compare_and_swap("counter", Some(now), next.clone()).await?;
    ///             // Otherwise another value came instead of `next`, or after it.
    ///             let is_next = again.swapped || again.previous == Some(next);
    ///             Ok(is_next.then_some(true))
    ///         }
    ///         Err(error) => Err(error),
    ///     }
    /// }
    /// ```
    pub async fn compare_and_swap(
        &self,
        key: impl AsRef<[u8]>,
        expected: Option<Bytes>,
        value: impl AsRef<[u8]>,
    ) -> Result<Swap, ClientError> {
        self.compare_and_swap_with_ttl(key, expected, value, 0).await
    }

    /// [`compare_and_swap`](Self::compare_and_swap) for a value that expires after `ttl` seconds,
    /// as in [`put_with_ttl`](Self::put_with_ttl). A swap that fails leaves the time to live as it
    /// is.
    pub async fn compare_and_swap_with_ttl(
        &self,
        key: impl AsRef<[u8]>,
        expected: Option<Bytes>,
        value: impl AsRef<[u8]>,
        ttl: u64,
    ) -> Result<Swap, ClientError> {
        let key = owned(key);
        let request = RawCasRequest {
            key: key.clone(),
            value: owned(value),
            previous_not_exist: expected.is_none(),
            previous_value: expected.unwrap_or_default(),
            ttl,
            ..Default::default()
        };
        let operation = self.operation().named("kv.compare_and_swap", &key);
        let response = operation.run(self.call_region(&key, request)).await?;
        let previous = (!response.previous_not_exist).then_some(response.previous_value);
        Ok(Swap { swapped: response.succeed, previous })
    }

    /// The pairs of the keys that exist, in key order and without duplicates. The read is atomic
    /// only if the keys lie in one region and the result is smaller than 1 MiB.
    pub async fn batch_get(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Pair>, ClientError> {
        let keys = keys.into_iter().map(owned).collect();
        self.operation().named("kv.batch_get", &[]).run(self.get_pages(keys)).await
    }

    async fn get_pages(&self, mut left: Vec<Bytes>) -> Result<Vec<Pair>, ClientError> {
        left.sort_unstable();
        left.dedup();
        let mut pairs: Vec<Pair> = Vec::new();
        while !left.is_empty() {
            let request =
                |keys| RawBatchGetRequest { keys, max_bytes: MAX_PAGE_BYTES, ..Default::default() };
            let FanOut { completed, error, .. } =
                self.fan_out(std::mem::take(&mut left), |key| key, Bytes::len, request).await;
            if let Some(error) = error {
                return Err(error);
            }
            for (part, response) in completed {
                left.extend_from_slice(unread_keys(&part.items, &response.pairs));
                pairs.extend(response.pairs.into_iter().map(|pair| (pair.key, pair.value)));
            }
        }
        pairs.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        Ok(pairs)
    }

    /// Writes pairs. Of two pairs with the same key, the later is written. The writes are atomic
    /// only within a region, and only up to what fits in one request. So
    /// [`ClientError::OutcomeUnknown`] may also mean that some pairs were written. Any other error
    /// means that none was.
    pub async fn batch_put(
        &self,
        pairs: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Result<(), ClientError> {
        let mut pairs: Vec<Pair> =
            pairs.into_iter().map(|(key, value)| (owned(key), owned(value))).collect();
        // The parts of a batch are sent concurrently, so keep only the last value of each key.
        pairs.reverse();
        pairs.sort_by(|a, b| a.0.cmp(&b.0));
        pairs.dedup_by(|later, kept| later.0 == kept.0);
        self.operation()
            .named("kv.batch_put", &[])
            .run(self.by_region(
                pairs,
                |(key, _)| key,
                |(key, value)| key.len() + value.len(),
                |pairs| {
                    let pair = |(key, value)| KvPair { key, value, ..Default::default() };
                    RawBatchPutRequest {
                        pairs: pairs.into_iter().map(pair).collect(),
                        ..Default::default()
                    }
                },
            ))
            .await
    }

    /// Removes keys, whether they exist or not. As atomic as [`batch_put`](Self::batch_put), and
    /// with the same meaning of its errors.
    pub async fn batch_delete(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<(), ClientError> {
        let keys = keys.into_iter().map(owned).collect();
        self.operation()
            .named("kv.batch_delete", &[])
            .run(self.by_region(
                keys,
                |key| key,
                Bytes::len,
                |keys| RawBatchDeleteRequest { keys, ..Default::default() },
            ))
            .await
    }

    /// Removes every key of a range, one region after another. Each region's part is atomic. After
    /// [`ClientError::OutcomeUnknown`] a part may be gone. It is safe to repeat as long as no other
    /// client writes into the range.
    ///
    /// It fails, and removes nothing, if the range runs backwards or holds transactional keys.
    pub async fn delete_range(&self, range: impl IntoKeyRange) -> Result<(), ClientError> {
        let Some(range) = range.into_key_range()? else { return Ok(()) };
        let operation = self.operation().named("kv.delete_range", range.start());
        operation.run(self.delete_by_region(range.start().clone(), end_key(&range))).await
    }

    async fn delete_by_region(&self, mut cursor: Bytes, end: Bytes) -> Result<(), ClientError> {
        self.check_deletion(&cursor, &end).await?;
        let mut begun = false;
        while end.is_empty() || cursor < end {
            // A retry must keep its part's bounds. If the part grew with a merge, the region would
            // take the retry for a duplicate of the shorter deletion. If it shrank with an outdated
            // route, the remainder would be deleted twice.
            let part = Mutex::new((0, end.clone()));
            let request = |route: &Route| {
                let (version, part_end) = &mut *part.lock();
                if route.region.epoch.version >= *version {
                    *version = route.region.epoch.version;
                    let region_end = self.first_key_after(Form::Raw, route);
                    *part_end = lower_end(part_end, &region_end.unwrap_or_default());
                }
                let (start_key, end_key) = (cursor.clone(), part_end.clone());
                RawDeleteRangeRequest { start_key, end_key, ..Default::default() }
            };
            self.call_region_at(At::Key, &cursor, request).await.map_err(|error| {
                if begun { unknown(RawDeleteRangeRequest::CALL, &cursor, error) } else { error }
            })?;
            (_, cursor) = part.into_inner();
            if cursor.is_empty() {
                break;
            }
            begun = true;
            if bug!(DeleteRangeSkipsBoundaryKey) {
                cursor = after(&cursor);
            }
        }
        Ok(())
    }
}

/// The lower of two ends, where an empty one means no bound.
fn lower_end(a: &Bytes, b: &Bytes) -> Bytes {
    match (a.is_empty(), b.is_empty()) {
        (true, _) => b.clone(),
        (_, true) => a.clone(),
        _ => a.min(b).clone(),
    }
}

/// The first key after `key`.
pub(crate) fn after(key: &Bytes) -> Bytes {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next.into()
}
