//! Checkpoints: the journal's rows are written to their regions while batches continue. Then,
//! between two batches, the head is written and the records are deleted.
//!
//! Until then, reads take those rows from the journal, so each region's **part** can commit on its
//! own, in one phase. A late part from a failed checkpoint or a deposed sequencer is harmless. The
//! journal hides its rows until a later checkpoint has written them, and after that the part
//! conflicts.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, stream};
use tokio::task::{JoinError, JoinHandle};
use tokio::time::timeout;

use super::Sequencer;
use crate::error::{Error, Result};
use crate::journal::Journal;
use crate::layout::{self, Head};

/// The maximum number of parts in flight.
const MAX_CONCURRENT_PARTS: usize = 64;

/// How long the queue waits for a checkpoint after an earlier one has failed. The checkpoint itself
/// continues after that.
const RETRY_TIMEOUT: Duration = Duration::from_secs(1);

/// A running checkpoint. Dropping it lets its parts finish, so that they leave no locks.
struct Checkpoint {
    /// The journal that it writes. `head` is the head at the end of that journal.
    journal: Arc<Journal>,
    head: Head,
    parts: JoinHandle<Result<()>>,
}

/// Runs one checkpoint at a time. No batch may commit during a call, and the next needs a new start timestamp.
#[derive(Default)]
pub struct Checkpointer {
    running: Option<Checkpoint>,
    /// Whether the last checkpoint to end has failed.
    has_failed: bool,
}

impl Checkpointer {
    /// Finishes a checkpoint whose parts have ended, and begins one if the journal has more than `max_bytes`.
    pub async fn advance(&mut self, sequencer: &Arc<Sequencer>, max_bytes: usize) -> Result<()> {
        if let Some(mut checkpoint) = self.running.take_if(|running| running.parts.is_finished()) {
            let written = (&mut checkpoint.parts).await;
            self.has_failed = !checkpoint.finish(sequencer, written).await?;
        }
        if self.running.is_none() && sequencer.journal_bytes() > max_bytes {
            self.running = Some(Checkpoint::begin(sequencer));
        }
        Ok(())
    }

    /// Waits until the journal has at most `max_bytes`. Returns `false` if a region does not accept
    /// its rows.
    pub async fn shrink(&mut self, sequencer: &Arc<Sequencer>, max_bytes: usize) -> Result<bool> {
        while sequencer.journal_bytes() > max_bytes {
            let mut checkpoint =
                self.running.take().unwrap_or_else(|| Checkpoint::begin(sequencer));
            let limit = if self.has_failed { RETRY_TIMEOUT } else { Duration::MAX };
            let Ok(written) = timeout(limit, &mut checkpoint.parts).await else {
                self.running = Some(checkpoint);
                return Ok(false);
            };
            self.has_failed = !checkpoint.finish(sequencer, written).await?;
            if self.has_failed {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl Checkpoint {
    fn begin(sequencer: &Arc<Sequencer>) -> Checkpoint {
        let state = sequencer.state.lock();
        let journal = Arc::clone(&state.journal);
        let parts = tokio::spawn(write_parts(Arc::clone(sequencer), Arc::clone(&journal)));
        Checkpoint { journal, head: state.head, parts }
    }

    /// Completes the checkpoint with the outcome of its parts. Returns `false` if a part has
    /// failed, which leaves the journal unchanged.
    async fn finish(
        self,
        sequencer: &Sequencer,
        written: Result<Result<()>, JoinError>,
    ) -> Result<bool> {
        let Checkpoint { journal, head, .. } = self;
        if let Err(error) = written.map_err(|error| Error::Storage(error.to_string()))? {
            tracing::warn!("etcd's journal is not written to its regions yet: {error}");
            return Ok(false);
        }
        let commit = sequencer.storage.begin().await?;
        sequencer.check_head(commit.start()).await?;
        let writes = journal.deletions(head).chain([(layout::head_row(), head.content())]);
        let at = commit.commit(writes.collect()).await?;
        let whole = Arc::clone(&sequencer.state.lock().journal);
        let rest = Arc::new(whole.after(&journal, head));
        let mut state = sequencer.state.lock();
        (state.at, state.journal) = (at, rest);
        metrics::counter!("esker_etcd_checkpoints_total").increment(1);
        Ok(true)
    }
}

async fn write_parts(sequencer: Arc<Sequencer>, journal: Arc<Journal>) -> Result<()> {
    let (storage, mut rows, mut parts) = (&sequencer.storage, journal.rows.clone(), Vec::new());
    rows.remove(&layout::head_row());
    while !rows.is_empty() {
        let count = storage.one_phase_rows(&rows).await?;
        let next = rows.keys().nth(count).cloned();
        let rest = next.map(|next| rows.split_off(&next)).unwrap_or_default();
        parts.push(std::mem::replace(&mut rows, rest));
    }
    let commits = try_join_all(parts.iter().map(|_| storage.begin())).await?;
    // After this check, every write of a successor follows the start of every part.
    if let Some(latest) = commits.iter().map(|commit| commit.start()).max() {
        sequencer.check_head(latest).await?;
    }
    let commits: Vec<_> =
        commits.into_iter().zip(parts).map(|(commit, part)| commit.commit(part)).collect();
    // Run all parts even if one fails, because a dropped part could leave its locks behind.
    let results: Vec<_> =
        stream::iter(commits).buffer_unordered(MAX_CONCURRENT_PARTS).collect().await;
    results.into_iter().try_for_each(|result| result.map(drop))
}
