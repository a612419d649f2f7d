//! Corrections to the durable state of garbage collection, which a new leader makes before it serves.

use esker_model::Timestamp;
use esker_rpc::proto::esker::SettingValue;

use super::GC_WORKER;
use crate::gc::life_time;
use crate::state::{DurableState, Fact, ServiceSafePoint};

/// The time from which timestamps continue. Earlier releases accepted safe points up to a day
/// ahead. Stores may have collected up to such a point, so it cannot move back, and timestamps move
/// past it instead.
pub fn timestamp_bound(known: &DurableState) -> Option<u64> {
    let (bound, safe_ms) = (known.timestamp_bound?, Timestamp(known.gc_safe_point).physical());
    if safe_ms < bound {
        return Some(bound);
    }
    let seconds = (safe_ms - bound) / 1_000;
    tracing::warn!(seconds, "the stored GC safe point is in the future: timestamps move past it");
    Some(safe_ms + 1)
}

/// The facts that a new leader writes, given that its timestamps continue at `begin_ms`.
pub fn corrections(known: &DurableState, begin_ms: u64) -> Vec<Fact> {
    let mut facts = Vec::new();
    if known.gc_history_start.is_none() && known.bootstrapped {
        // The cluster is older than automatic collection, and its users may rely on its history.
        let mut tuning = known.tuning.clone();
        tuning.settings.retain(|setting| setting.name != life_time::NAME);
        let name = life_time::NAME.to_owned();
        tuning.settings.push(SettingValue { name, value: life_time::OFF });
        facts.extend([Fact::Tuning(tuning), Fact::GcHistoryStart(0)]);
    } else if known.gc_history_start.is_none() {
        facts.push(Fact::GcHistoryStart(Timestamp::new(begin_ms, 0).0));
    }
    // No store acts on the transactions' safe point, so one in the future can move back.
    if let Some((id, point)) = known.services.iter().find(|(id, _)| id == GC_WORKER)
        && Timestamp(point.safe_point).physical() > begin_ms
    {
        let point = ServiceSafePoint { safe_point: known.gc_safe_point, ..point.clone() };
        facts.push(Fact::Service(id.clone(), point));
    }
    facts
}
