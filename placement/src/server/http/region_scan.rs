//! A batched scan of all regions. There may be a million of them, so the map's lock is released
//! between batches for heartbeats.
//!
//! A region that splits or merges during the scan may appear with both its old and its new range.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use esker_model::{KeyRange, RegionReport};
use futures_util::stream;

use super::json::{region_json, regions_json};
use crate::leader::{LeaderError, LeaderState};

/// The regions that are read under one hold of the map's lock.
const BATCH_REGIONS: usize = 1_024;

/// Which regions a response lists.
pub type Filter = Box<dyn Fn(&RegionReport) -> bool + Send + Sync>;

/// A walk over the regions of a range, in the order of their keys.
pub struct RegionScan {
    leader_state: Arc<LeaderState>,
    remaining: Option<KeyRange>,
}

impl RegionScan {
    pub fn new(leader_state: &Arc<LeaderState>, range: KeyRange) -> Self {
        Self { leader_state: Arc::clone(leader_state), remaining: Some(range) }
    }

    /// The next regions. `None` after the last.
    pub async fn next(&mut self) -> Option<Vec<Arc<RegionReport>>> {
        let range = self.remaining.take()?;
        tokio::task::yield_now().await;
        let part = self.leader_state.cluster.read().regions.scan(&range, BATCH_REGIONS);
        let last = part.last()?;
        if part.len() == BATCH_REGIONS {
            let from = last.region.range.end().cloned();
            self.remaining = from.and_then(|from| KeyRange::new(from, range.end().cloned()).ok());
        }
        Some(part)
    }
}

/// The regions of a range that pass a filter, as `{"count": …, "regions": […]}`. A long list is
/// streamed.
pub async fn listed(
    leader_state: &Arc<LeaderState>,
    range: KeyRange,
    is_listed: Filter,
) -> Response {
    let mut walk = RegionScan::new(leader_state, range);
    let mut part = Vec::new();
    while part.len() <= BATCH_REGIONS {
        let Some(next) = walk.next().await else {
            return Json(regions_json(&part)).into_response();
        };
        part.extend(next.into_iter().filter(|report| is_listed(report)));
    }
    let listing = Listing { walk, is_listed, part, count: 0, is_over: false };
    let pieces = stream::unfold(listing, |mut listing| async move {
        let next_chunk = listing.next_chunk().await?;
        Some((next_chunk, listing))
    });
    ([(CONTENT_TYPE, "application/json")], Body::from_stream(pieces)).into_response()
}

/// A list that is streamed in chunks.
struct Listing {
    walk: RegionScan,
    is_listed: Filter,
    /// The regions of the next chunk.
    part: Vec<Arc<RegionReport>>,
    count: usize,
    is_over: bool,
}

impl Listing {
    async fn next_chunk(&mut self) -> Option<Result<String, LeaderError>> {
        if self.is_over {
            return None;
        }
        // The error breaks the connection, so that nobody takes a partial list for a complete one.
        if let Err(deposed) = self.walk.leader_state.current().await {
            self.is_over = true;
            return Some(Err(deposed));
        }
        let mut text = String::new();
        for report in self.part.drain(..) {
            text.push_str(if self.count == 0 { r#"{"regions":["# } else { "," });
            text.push_str(&region_json(&report).to_string());
            self.count += 1;
        }
        match self.walk.next().await {
            Some(next) => {
                self.part.extend(next.into_iter().filter(|report| (self.is_listed)(report)));
            }
            None => {
                self.is_over = true;
                text.push_str(&format!(r#"],"count":{}}}"#, self.count));
            }
        }
        Some(Ok(text))
    }
}
