//! The client that a paused leader would deceive: it writes through the successor during the pause, and
//! reads from the old leader as soon as that resumes.
//!
//! Ordinary clients rarely do so, because their requests wait at the paused machine until it resumes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_node::store::store_slot::StoreSlot;
use esker_rpc::proto::kvrpcpb::{Context, RawGetRequest, RawPutRequest};
use esker_rpc::service::{Caller, Reply, Request, StoreService as _};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::history::{Operation, decode, encode};
use crate::world::Environment;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Adds one such write and read to the history, if the paused store leads a key's region.
pub async fn probe(env: Environment, paused: Arc<StoreSlot>, resumes_at: Instant) {
    let keys: Vec<Bytes> = {
        let mut history = env.history.lock();
        (0..history.positions()).map(|position| history.key(position)).collect()
    };
    let Some(key) = keys.into_iter().find(|key| leader_context(&paused, key).is_some()) else {
        return;
    };
    while Instant::now() < resumes_at {
        sleep(POLL_INTERVAL).await;
        let running: Vec<_> = env.store_slots.lock().values().cloned().collect();
        let mut others = running.into_iter().filter(|store| !Arc::ptr_eq(store, &paused));
        let successor = others.find_map(|store| Some((leader_context(&store, &key)?, store)));
        if let Some((context, successor)) = successor {
            put(&env, &successor, context, &key).await;
            sleep_until(resumes_at).await;
            return get(&env, &paused, &key).await;
        }
    }
}

/// The context of a request for this key, if the store believes that it holds the region's lease.
fn leader_context(slot: &StoreSlot, key: &Bytes) -> Option<Context> {
    let store = slot.get()?.store().clone();
    let region = store.delegates().descriptors().into_iter().find(|it| it.contains(key))?;
    store.holds_lease(region.id).then(|| Context {
        region_id: region.id.0,
        region_epoch: Some(region.epoch.into()),
        ..Context::default()
    })
}

async fn call(store: &StoreSlot, request: Request) -> Option<Reply> {
    let response = timeout(REQUEST_TIMEOUT, store.handle(request, Caller::default())).await;
    Some(response.ok()?.ok()?.reply)
}

async fn put(env: &Environment, store: &StoreSlot, context: Context, key: &Bytes) {
    let value = env.history.lock().fresh_value();
    let operation = Operation::Write(Some(value));
    let Some(ticket) = env.history.lock().begin(key, operation.clone()) else { return };
    let (context, key, value) = (Some(context), key.clone(), encode(value));
    let request = RawPutRequest { context, key, value, ..RawPutRequest::default() };
    match call(store, Request::RawPut(request)).await {
        Some(Reply::RawPut(reply)) if reply.region_error.is_none() && reply.error.is_empty() => {
            env.history.lock().finish(ticket, operation);
        }
        _ => env.history.lock().mark_unknown(ticket, operation),
    }
}

async fn get(env: &Environment, store: &StoreSlot, key: &Bytes) {
    let Some(context) = leader_context(store, key) else { return };
    let Some(ticket) = env.history.lock().begin(key, Operation::Read(None)) else { return };
    env.journal.count("reads from a resumed leader");
    let request =
        RawGetRequest { context: Some(context), key: key.clone(), ..RawGetRequest::default() };
    match call(store, Request::RawGet(request)).await {
        Some(Reply::RawGet(reply)) if reply.region_error.is_none() && reply.error.is_empty() => {
            let value = if reply.not_found { None } else { decode(&reply.value) };
            env.history.lock().finish(ticket, Operation::Read(value));
        }
        _ => env.history.lock().fail(ticket),
    }
}
