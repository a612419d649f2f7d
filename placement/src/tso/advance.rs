//! Advances ids and timestamps past a given value. Tools request this when they import data in
//! which those values are already used.
//!
//! Both sequences only move forward, and only within a durable window, so neither a crash nor a new
//! leader can undo an advance. The new window is written by the one task that writes all windows,
//! because two writers could overtake each other.

use esker_model::Timestamp;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::leader::{LeaderError, LeaderState, REQUEST_TIMEOUT};
use crate::tso::clock_guard::Reading;

impl LeaderState {
    /// Ensures that all ids allocated from now on are greater than `last`.
    pub async fn advance_ids_past(&self, last: u64) -> Result<(), LeaderError> {
        let (mut windows, deadline) = (self.windows.subscribe(), Instant::now() + REQUEST_TIMEOUT);
        loop {
            let is_done = self.counters.lock().ids.advance_past(last);
            if is_done {
                return self.confirm().await;
            }
            self.next_window(&mut windows, deadline).await?;
        }
    }

    /// Ensures that all timestamps allocated from now on are later than `last`. They may then be
    /// ahead of the clock, and advance at half speed until it has caught up.
    pub async fn advance_timestamps_past(&self, last: Timestamp) -> Result<(), LeaderError> {
        let (mut windows, deadline) = (self.windows.subscribe(), Instant::now() + REQUEST_TIMEOUT);
        let at = Reading::of(&*self.clock);
        self.counters.lock().clock_guard.reach(last.physical().saturating_add(1), at);
        while self.timestamps(1).await? <= last {
            self.next_window(&mut windows, deadline).await?;
        }
        Ok(())
    }

    /// Waits until another window is durable.
    async fn next_window(
        &self,
        windows: &mut watch::Receiver<u64>,
        deadline: Instant,
    ) -> Result<(), LeaderError> {
        self.window_wanted.notify_one();
        tokio::select! {
            changed = timeout_at(deadline, windows.changed()) => match changed {
                Ok(_) => Ok(()),
                Err(_) => Err(LeaderError::Slow),
            },
            () = self.ended() => Err(self.deposed()),
        }
    }
}
