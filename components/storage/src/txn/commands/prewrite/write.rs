//! The locks or versions of a prewrite whose keys have all passed their checks.

use esker_rpc::proto::kvrpcpb::PrewriteResponse;

use super::{Found, Prewrite};
use crate::StorageError;
use crate::txn::key_error::commit_ts_unavailable;
use crate::txn::record::{Lock, LockKind, MAX_SHORT_VALUE_BYTES};
use crate::txn::scheduler::CommandContext;

impl Prewrite {
    pub(super) fn write(
        mut self,
        mut cx: CommandContext<'_>,
        found: Vec<Found>,
    ) -> Result<PrewriteResponse, StorageError> {
        let is_new = found.iter().all(|found| matches!(found, Found::Ready(_)));
        let is_one_phase = self.tries_one_phase && is_new;
        let computed = (is_one_phase || self.is_async)
            .then(|| self.compute_commit_ts(&mut cx, &found))
            .flatten();
        if self.requires_exact && !(is_one_phase && computed.is_some()) {
            return Err(commit_ts_unavailable().into());
        }
        for ((key, change), found) in cx.keys.iter().zip(self.changes).zip(found) {
            let (kind, own) = match (change.kind, found) {
                (Some(kind), Found::Ready(own)) => (kind, own),
                (_, Found::Prewritten(lock)) if self.lock.is_pinned && !lock.is_pinned => {
                    cx.changes.lock(key, Lock { is_pinned: true, ..lock });
                    continue;
                }
                _ => continue,
            };
            let mut lock = Lock { kind, value_ttl_ms: change.value_ttl_ms, ..self.lock.clone() };
            if let Some(own) = &own {
                lock.ttl_ms = lock.ttl_ms.max(own.ttl_ms);
                lock.min_commit_ts = lock.min_commit_ts.max(own.min_commit_ts);
                lock.for_update_ts = lock.for_update_ts.max(own.for_update_ts);
            }
            match kind {
                LockKind::Put if !change.operands.is_empty() => {
                    (lock.operands, lock.is_exclusive) = (change.operands, own.is_some());
                }
                LockKind::Put if change.value.len() > MAX_SHORT_VALUE_BYTES => {
                    cx.changes.put_long_value(key, lock.start_ts, change.value);
                }
                LockKind::Put => lock.short_value = Some(change.value),
                _ => {}
            }
            match computed {
                Some(commit_ts) if is_one_phase => {
                    cx.changes.commit((cx.reader, cx.recent), key, &lock, commit_ts)?;
                    if own.is_some() {
                        cx.changes.unlock(key);
                    }
                    continue;
                }
                Some(commit_ts) => {
                    (lock.is_async, lock.min_commit_ts) = (true, commit_ts);
                    if key.plain == lock.primary {
                        lock.secondaries = std::mem::take(&mut self.secondaries);
                    }
                }
                None => {}
            }
            debug_assert!(lock.short_value.as_ref().is_none_or(|value| {
                kind == LockKind::Put && value.len() <= MAX_SHORT_VALUE_BYTES
            }));
            debug_assert!(
                lock.secondaries.is_empty() || lock.is_async && key.plain == lock.primary
            );
            debug_assert!(!lock.is_async || lock.min_commit_ts > lock.start_ts);
            cx.changes.lock(key, lock);
        }
        let computed = computed.map_or(0, |ts| ts.0);
        Ok(if is_one_phase {
            PrewriteResponse { one_pc_commit_ts: computed, ..Default::default() }
        } else {
            PrewriteResponse { min_commit_ts: computed, ..Default::default() }
        })
    }
}
