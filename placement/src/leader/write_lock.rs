//! The write lock on durable facts: a change is checked, made durable, and then applied in memory.
//!
//! A caller may hang up at any moment, and its future is dropped then. If that happened between the write and
//! memory, a barrier could be durable and hold nothing back. So both are done by a task of their own, which has
//! the lock until memory shows the change. There is one such task for each lock at most.

use std::ops::Deref;
use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard};
use tracing::{debug, warn};

use super::{Facts, LeaderError, LeaderState};
use crate::etcd::EtcdPairs;
use crate::state::{Fact, StateError};

/// Attempts at one durable write whose outcome is unknown. A fact does not depend on the state
/// before it, so writing it twice in the same term has the effect of writing it once.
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
    /// Makes facts durable, if there are any, and then has `show` put them into memory. Once this is polled, it
    /// goes on without its caller. Returns the guard. After a failure the leader term is over.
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
    /// Waits for the lock to change durable facts, of stores and rules as well.
    pub async fn lock_facts(&self) -> WriteGuard {
        self.lock_for_write(&self.facts).await
    }

    /// The same for the pairs of etcd's protocol.
    pub async fn lock_etcd(&self) -> WriteGuard<EtcdPairs> {
        self.lock_for_write(&self.etcd).await
    }

    async fn lock_for_write<T>(&self, lock: &Arc<Mutex<T>>) -> WriteGuard<T> {
        let leader_state = self.me.upgrade().expect("a leader state that is borrowed is alive");
        WriteGuard { leader_state, held: Arc::clone(lock).lock_owned().await }
    }

    /// Makes facts durable in this term. When the outcome stays unknown, memory and disk may
    /// differ. So the leader term ends, and the next one reads the disk.
    ///
    /// Whoever may be dropped while the leader term goes on uses [`WriteGuard::commit`].
    pub(super) async fn write(&self, facts: Vec<Fact>) -> Result<(), LeaderError> {
        let writes: Vec<_> = facts.into_iter().map(Fact::into_write).collect();
        for _ in 0..WRITE_ATTEMPTS {
            let written = tokio::select! {
                // The next leader term may have read the disk already, in this very term of the group.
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
