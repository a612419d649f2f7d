//! The response cache: equal requests that come within a moment share one computation, so a
//! hundred open consoles cost little more than one.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

/// How long a response is reused.
const TTL: Duration = Duration::from_millis(500);
/// The most cached responses to requests with a query. Requests without a query are always cached,
/// because there is only one for each view.
const MAX_ENTRIES: usize = 64;

/// A status and a body of JSON.
pub type Reply = (StatusCode, Bytes);

type Entry = Arc<OnceCell<(Instant, Reply)>>;

#[derive(Default)]
pub struct Cache(Mutex<HashMap<(&'static str, String), Entry>>);

impl Cache {
    /// Returns the cached response to this request, or else runs `compute`.
    pub async fn get(
        &self,
        view: &'static str,
        query: &str,
        compute: impl Future<Output = Reply>,
    ) -> Reply {
        self.remove_expired();
        let entry = {
            let (mut entries, key) = (self.0.lock(), (view, query.to_owned()));
            if entries.len() < MAX_ENTRIES || query.is_empty() || entries.contains_key(&key) {
                Arc::clone(entries.entry(key).or_default())
            } else {
                Entry::default()
            }
        };
        let timed = async {
            let reply = compute.await;
            (Instant::now(), reply)
        };
        entry.get_or_init(|| timed).await.1.clone()
    }

    /// Drops expired responses, and unfinished entries that no caller waits for any more.
    pub fn remove_expired(&self) {
        self.0.lock().retain(|_, entry| match entry.get() {
            Some((at, _)) => at.elapsed() < TTL,
            None => Arc::strong_count(entry) > 1,
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn equal_requests_share_a_computation_and_others_do_not_grow_the_cache() {
        let (cache, computed) = (Cache::default(), AtomicUsize::new(0));
        let compute = async || {
            computed.fetch_add(1, Ordering::Relaxed);
            tokio::task::yield_now().await;
            (StatusCode::OK, Bytes::new())
        };
        join_all((0..100).map(|_| cache.get("status", "", compute()))).await;
        assert_eq!(computed.load(Ordering::Relaxed), 1);
        for key in 0..10 * MAX_ENTRIES {
            cache.get("regions", &key.to_string(), compute()).await;
        }
        assert!(cache.0.lock().len() <= MAX_ENTRIES);
    }
}
