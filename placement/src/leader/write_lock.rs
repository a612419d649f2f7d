//! The write lock on durable facts: a change is checked, made durable, and then applied in memory.
//!
//! A caller may hang up at any moment, which drops its future. If that happened between the write
//! and the update of memory, a barrier could be durable and yet hold nothing back. So both steps
//! run in a separate task, which holds the lock until memory shows the change. There is at most one
//! such task for each lock.

use std::ops::Deref;
use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard};
use tracing::{debug, warn};

use super::{Facts, LeaderError, LeaderState};
use crate::etcd::EtcdPairs;
use crate::state::{Fact, StateError};

/// How many times a durable write with an unknown outcome is attempted. A fact does not depend on
/// the previous state, so writing it twice in one term has the same effect as writing it once.
const WRITE_ATTEMPTS: usize = 3;

/// The right to change durable facts. It is held from the check of a change until memory shows it, so that two
/// conflicting changes never both pass their check.
pub struct WriteGuard<T = Facts> {
    leader_state: Arc<LeaderState>,
    held: OwnedMutexGuard<T>,
}

impl<T> Deref for WriteGuard<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.held
    }
}

impl<T: Send + 'static> WriteGuard<T> {
    /// Makes `facts` durable, if there are any, and then calls `show` to apply them in memory. Once
    /// polled, this continues even if its caller is dropped. Returns the guard. A failure ends the
    /// leader term.
    pub async fn commit(
        mut self,
        facts: Vec<Fact>,
        show: impl FnOnce(&LeaderState, &mut T) + Send + 'static,
    ) -> Result<Self, LeaderError> {
        let leader_state = Arc::clone(&self.leader_state);
        let task = tokio::spawn(metrics::scoped(async move {
            if !facts.is_empty() {
                self.leader_state.write(facts).await?;
            }
            show(&self.leader_state, &mut self.held);
            Ok(self)
        }));
        task.await.unwrap_or_else(|error| {
            warn!(%error, "a change was left half done; the placement driver reloads its state");
            leader_state.end();
            Err(leader_state.deposed())
        })
    }
}

impl LeaderState {
    /// Acquires the lock for changing durable facts, including stores and rules.
    pub async fn lock_facts(&self) -> WriteGuard {
        self.lock_for_write(&self.facts).await
    }

    /// Acquires the lock for changing the pairs of etcd's protocol.
    pub async fn lock_etcd(&self) -> WriteGuard<EtcdPairs> {
        self.lock_for_write(&self.etcd).await
    }

    async fn lock_for_write<T>(&self, lock: &Arc<Mutex<T>>) -> WriteGuard<T> {
        let leader_state = self.me.upgrade().expect("a leader state that is borrowed is alive");
        WriteGuard { leader_state, held: Arc::clone(lock).lock_owned().await }
    }

    /// Makes facts durable in this term. If the outcome stays unknown, memory and disk may differ.
    /// The leader term then ends, and the next one reloads from disk.
    ///
    /// A caller that may be dropped during the term must use [`WriteGuard::commit`] instead.
    pub(super) async fn write(&self, facts: Vec<Fact>) -> Result<(), LeaderError> {
        let writes: Vec<_> = facts.into_iter().map(Fact::into_write).collect();
        for _ in 0..WRITE_ATTEMPTS {
            let written = tokio::select! {
                // Check for the end of the term first. The next leader term may already have read
                // the disk, within this same Raft term.
                biased;
                () = self.ended() => return Err(self.deposed()),
                written = self.state.write(writes.clone(), self.term) => written,
            };
            match written {
                Ok(()) => return Ok(()),
                Err(StateError::NotLeader { .. }) => {
                    self.end();
                    return Err(self.deposed());
                }
                Err(StateError::Unknown) => {
                    debug!(term = self.term, "a durable write has no known outcome yet");
                }
            }
        }
        warn!(
            term = self.term,
            "a durable write's outcome stays unknown; the placement driver reloads its state"
        );
        self.end();
        Err(self.deposed())
    }
}
