//! The commit timestamp of a one-phase or async commit.

use esker_model::Timestamp;

use super::{Found, Prewrite};
use crate::txn::record::Lock;
use crate::txn::scheduler::CommandContext;

impl Prewrite {
    /// The timestamp at which the keys can commit without asking the oracle, or `None` if they must
    /// get ordinary locks.
    pub(super) fn compute_commit_ts(
        &self,
        cx: &mut CommandContext<'_>,
        found: &[Found],
    ) -> Option<Timestamp> {
        let (mut least, mut stored, mut keys) =
            (self.lock.min_commit_ts, Timestamp::ZERO, Vec::new());
        least = least.max(self.lock.start_ts.max(self.lock.for_update_ts).next());
        for (key, found) in cx.keys.iter().zip(found) {
            match found {
                // An earlier attempt fell back to two phases, and other clients may have seen that
                // (tikv#9884).
                Found::Prewritten(lock) if !lock.is_async => {
                    return None;
                }
                Found::Prewritten(lock) => stored = stored.max(lock.min_commit_ts),
                Found::Ready(own) => {
                    if let Some(own) = own {
                        least = least.max(own.min_commit_ts).max(own.for_update_ts.next());
                    }
                    keys.push(key.clone());
                }
            }
        }
        // A resolver computes the commit timestamp from the locks alone, so the client must not be
        // told a different one. Keys that are only checked have no lock, and must not raise it.
        let mut ready =
            found.iter().zip(&self.changes).filter(|(found, _)| matches!(found, Found::Ready(_)));
        if !ready.any(|(_, change)| change.kind.is_some()) {
            return Some(if stored == Timestamp::ZERO {
                self.exact_commit_ts.unwrap_or(self.lock.start_ts.next())
            } else {
                stored
            });
        }
        let exact = self.exact_commit_ts;
        let lock =
            Lock { min_commit_ts: least.max(exact.unwrap_or_default()), ..self.lock.clone() };
        let published =
            cx.shared.lock_table.publish_with(keys, self.deleted.clone(), lock, exact.is_some());
        let commit_ts = published.min_commit_ts().max(stored);
        if exact == Some(commit_ts) {
            metrics::counter!("esker_txn_exact_commits_total", "outcome" => "granted").increment(1);
        } else if exact.is_some() {
            metrics::counter!("esker_txn_exact_commits_total", "outcome" => "refused").increment(1);
        }
        if commit_ts > exact.unwrap_or(Timestamp::MAX).min(self.max_commit_ts) {
            return None;
        }
        cx.changes.published.push(published);
        Some(commit_ts)
    }
}
