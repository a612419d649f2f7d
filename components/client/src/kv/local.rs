//! Requests to a store in this process, which run in their caller's task.
//!
//! A read often completes without waiting for anything. A loop of such reads would keep its thread,
//! so that no timeout fires and the node serves nobody else. So every call cooperates with the runtime.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use esker_rpc::service::{Caller, Reply, Request, StoreService};
use futures_util::future::poll_immediate;
use tokio::task::coop::consume_budget;
use tokio::task::yield_now;
use tokio::time::Instant;

use super::send_error::SendError;

/// A call that kept its thread for longer than this yields at once. Tokio's budget allows 128 calls
/// between two yields, which suits only short calls.
const MAX_TIME_WITHOUT_YIELD: Duration = Duration::from_micros(100);

/// Carries out a request. `seen` is set once the store has it.
pub(super) async fn send(
    store: &dyn StoreService,
    request: Box<Request>,
    seen: &AtomicBool,
) -> Result<Reply, SendError> {
    consume_budget().await;
    seen.store(true, Ordering::Relaxed);
    let started = Instant::now();
    let mut pending = store.handle(*request, Caller::default());
    let response = match poll_immediate(&mut pending).await {
        Some(response) => {
            if started.elapsed() > MAX_TIME_WITHOUT_YIELD {
                yield_now().await;
            }
            response
        }
        None => pending.await,
    };
    response
        .map(|response| response.reply)
        .map_err(|status| SendError::of(format_args!("store {}", store.store_id()), &status))
}
