//! Scans of raw keys.

use esker_model::KeyRange;
use esker_mutants::bug;
use esker_rpc::proto::kvrpcpb::RawScanRequest;
use tonic::async_trait;

use super::{Cursor, KvClient, MAX_PAGE_BYTES, Pair, Route, is_last_page, scan_bounds};
use crate::error::ClientError;
use crate::range::{IntoKeyRange, between, rest_after};
use crate::scan::{Page, PageRequest, Scan, Source};

impl KvClient {
    /// The pairs of a range, as a stream. It fetches them in pages. Each page is a consistent view of
    /// its region, but different pages are read at different moments, possibly ahead of the caller.
    pub fn range(&self, range: impl IntoKeyRange) -> Scan {
        Scan::new(self, range, RawPages { kv: self.clone(), has_read_pairs: false })
    }

    /// Short for `range(start..end).limit(limit).to_vec()`, except that an empty `end` is no bound.
    pub async fn scan(
        &self,
        start: impl AsRef<[u8]>,
        end: impl AsRef<[u8]>,
        limit: u32,
    ) -> Result<Vec<Pair>, ClientError> {
        self.range(between(start, end)).limit(limit as usize).to_vec().await
    }

    /// As [`scan`](Self::scan), from below `start` down to `end`.
    pub async fn scan_reverse(
        &self,
        start: impl AsRef<[u8]>,
        end: impl AsRef<[u8]>,
        limit: u32,
    ) -> Result<Vec<Pair>, ClientError> {
        self.range(between(end, start)).rev().limit(limit as usize).to_vec().await
    }
}

struct RawPages {
    kv: KvClient,
    has_read_pairs: bool,
}

#[async_trait]
impl Source for RawPages {
    async fn read(&mut self, request: PageRequest) -> Result<Page, ClientError> {
        let (kv, PageRequest { range, reverse, limit, keys_only }) = (&self.kv, request);
        let make = |left: &KeyRange, route: &Route| {
            let part = kv.keys_in::<RawScanRequest>(route).and_then(|it| it.intersection(left));
            let (start_key, end_key) = scan_bounds(part.as_ref().unwrap_or(left), reverse);
            bug!(
                ReverseScanSkipsBoundaryKey,
                end_key = if reverse { super::after(&end_key) } else { end_key }
            );
            RawScanRequest {
                start_key,
                end_key,
                limit,
                reverse,
                key_only: keys_only,
                max_bytes: MAX_PAGE_BYTES,
                ..Default::default()
            }
        };
        let (mut cursor, mut pairs) = (Cursor::new(range, reverse), Vec::new());
        while pairs.is_empty()
            && let Some((route, response)) = cursor.next_page(kv, &make).await?
        {
            match response.kvs.last() {
                Some(last) if !is_last_page(&response.kvs, limit) => cursor.pass_key(&last.key),
                _ => {
                    cursor.pass_region::<RawScanRequest>(kv, &route);
                    if !reverse && bug!(ScanSkipsBoundaryKey) {
                        cursor.left = cursor.left.and_then(|it| rest_after(&it, it.start(), false));
                    }
                }
            }
            let skipped = usize::from(self.has_read_pairs && bug!(ScanSkipsFirstKeyOfPage));
            pairs.extend(response.kvs.into_iter().skip(skipped).map(|pair| (pair.key, pair.value)));
        }
        self.has_read_pairs = true;
        Ok(Page { pairs, rest: cursor.left })
    }
}
