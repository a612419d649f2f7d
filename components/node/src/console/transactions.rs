//! The view of transactions: the safe point, its barriers and the oldest locks. Each store reads its
//! own locks, so no quiescent region wakes. Keys are shown, and never values.

use std::sync::Arc;

use axum::http::StatusCode;
use esker_model::Timestamp;
use esker_placement::server::gc_report;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::api::ViewResult;
use super::regions::{MAX_LISTED_KEY_BYTES, key_text};
use super::{Console, Leader, peers, printable, status};
use crate::node::tag_of;

/// The most locks, and the most barriers, that are listed.
const MAX_LISTED: usize = 50;
/// The status shows a notice if the safe point lags its life time by more than this.
const MAX_GC_DELAY_MS: u64 = 60 * 60_000;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
struct Lock {
    start_ts: u64,
    /// The key, shortened. Different long keys may look the same.
    key: String,
    /// A checksum of the whole key, which tells such keys apart.
    #[serde(default)]
    key_checksum: u64,
    primary: String,
    ttl_ms: u64,
}

/// The view `node-locks`: the oldest locks in this store's replicas.
pub(super) async fn of_node(console: &Console) -> ViewResult {
    let Some(storage) = console.parts.store.get() else { return Ok(json!([])) };

    let Ok(turn) = Arc::clone(&console.lock_scan).try_acquire_owned() else {
        return Err((
            StatusCode::SERVICE_UNAVAILABLE,
            "the store is still scanning its locks; try again".to_owned(),
        ));
    };
    let reader = storage.clone();
    let scan = move || {
        let _turn = turn;
        reader.oldest_locks(MAX_LISTED)
    };
    let Ok(Ok(locks)) = storage.read_disk(scan).await else {
        return Err((
            StatusCode::INTERNAL_SERVER_ERROR,
            "the store cannot read its locks".to_owned(),
        ));
    };
    let locks = locks.into_iter().map(|lock| Lock {
        start_ts: lock.start_ts.0,
        key: key_text(&lock.key, MAX_LISTED_KEY_BYTES),
        key_checksum: tag_of(&lock.key),
        primary: key_text(&lock.primary, MAX_LISTED_KEY_BYTES),
        ttl_ms: lock.ttl_ms,
    });
    Ok(json!(locks.collect::<Vec<_>>()))
}

/// If the safe point is long overdue, returns its delay in milliseconds and what holds it back.
pub(super) async fn gc_delay(leader: &Leader) -> Option<(u64, String)> {
    let gc = gc_report(&leader.state).await;
    let kept_from = gc.safe_point.max(gc.history_start);
    let age_ms = leader.state.time_ms().saturating_sub(kept_from.physical());
    let delay_ms = age_ms.saturating_sub(gc.life_time_ms);
    let is_overdue = gc.life_time_ms > 0 && kept_from.0 > 0 && delay_ms > MAX_GC_DELAY_MS;
    gc.held_by.filter(|_| is_overdue).map(|holder| (delay_ms, printable(holder)))
}

/// The view `transactions`.
pub(super) async fn view(leader: &Leader) -> Value {
    let stores = status::reported_stores(leader);
    let live = stores.iter().filter(|store| store.state.is_live());
    let requests = live.map(|it| ((), it.address.clone(), "node-locks".to_owned())).collect();
    let responses = peers::views::<(), Vec<Lock>>(&leader.dialer, requests).await;
    let missing = stores.len() - responses.len();
    let mut locks: Vec<Lock> = responses.into_iter().flat_map(|((), locks)| locks).collect();
    // Every replica reports the same lock, so remove the duplicates.
    locks.sort_unstable();
    locks.dedup_by_key(|lock| (lock.start_ts, lock.key.clone(), lock.key_checksum));
    locks.truncate(MAX_LISTED);

    let (gc, now_ms) = (gc_report(&leader.state).await, leader.state.time_ms());
    let moment = |ts: Timestamp| {
        let at_ms = ts.physical();
        json!({ "ts": ts.0.to_string(), "at_ms": at_ms, "age_ms": now_ms.saturating_sub(at_ms) })
    };
    let locks = locks.iter().map(|lock| {
        let start = moment(Timestamp(lock.start_ts));
        json!({ "start": start, "key": lock.key, "primary": lock.primary, "ttl_ms": lock.ttl_ms })
    });
    let barriers = gc.barriers.iter().take(MAX_LISTED).map(|barrier| {
        let name = key_text(&barrier.name, MAX_LISTED_KEY_BYTES);
        json!({ "name": name, "point": moment(barrier.point), "ttl_s": barrier.ttl_s })
    });
    json!({
        "safe_point": (gc.safe_point.0 > 0).then(|| moment(gc.safe_point)),
        "life_time_ms": gc.life_time_ms,
        "held_by": gc.held_by.as_ref().map(printable),
        "barrier_count": gc.barriers.len(),
        "barriers": barriers.collect::<Value>(),
        "locks": locks.collect::<Value>(),
        "max_listed": MAX_LISTED,
        "stores_missing": missing,
    })
}
