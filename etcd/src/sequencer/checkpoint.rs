//! Checkpoints: the journal's rows are written to their regions beside the batches. Then, between two batches,
//! the head is written and the records are deleted.
//!
//! Until then reads take those rows from the journal, so each region's **part** commits on its own, in one phase.
//! A late part, of a failed checkpoint or a deposed sequencer, is harmless: the journal hides its rows until a
//! later checkpoint has written them, and then it conflicts.

use std::sync::Arc;

use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, stream};
use tokio::task::JoinHandle;

use super::Sequencer;
use crate::error::{Error, Result};
use crate::journal::Journal;
use crate::layout::{self, Head};

/// Parts that are in flight at the same time.
const MAX_CONCURRENT_PARTS: usize = 64;

/// A checkpoint that has begun. Dropping it lets its parts end, so that they leave no locks.
struct Checkpoint {
    /// The journal that it writes, and the head after that.
    journal: Arc<Journal>,
    head: Head,
    parts: JoinHandle<Result<()>>,
}

/// Runs one checkpoint at a time. No batch may commit during a call, and the next needs a new start timestamp.
#[derive(Default)]
pub struct Checkpointer(Option<Checkpoint>);

impl Checkpointer {
    /// Finishes a checkpoint whose parts have ended, and begins one if the journal has more than `max_bytes`.
    pub async fn advance(&mut self, sequencer: &Arc<Sequencer>, max_bytes: usize) -> Result<()> {
        if let Some(checkpoint) = self.0.take_if(|running| running.parts.is_finished()) {
            checkpoint.finish(sequencer).await?;
        }
        if self.0.is_none() && sequencer.journal_bytes() > max_bytes {
            self.0 = Some(Checkpoint::begin(sequencer));
        }
        Ok(())
    }

    /// Waits until the journal has at most `max_bytes`. `false` if a region does not take its rows.
    pub async fn shrink(&mut self, sequencer: &Arc<Sequencer>, max_bytes: usize) -> Result<bool> {
        while sequencer.journal_bytes() > max_bytes {
            let checkpoint = self.0.take().unwrap_or_else(|| Checkpoint::begin(sequencer));
            if !checkpoint.finish(sequencer).await? {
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

    /// `false` if a part has failed, which leaves the journal as it is.
    async fn finish(self, sequencer: &Sequencer) -> Result<bool> {
        let Checkpoint { journal, head, parts } = self;
        if let Err(error) = parts.await.map_err(|error| Error::Storage(error.to_string()))? {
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
        let next = rows.keys().nth(storage.one_phase_rows(&rows)).cloned();
        let rest = next.map(|next| rows.split_off(&next)).unwrap_or_default();
        parts.push(std::mem::replace(&mut rows, rest));
    }
    let commits = try_join_all(parts.iter().map(|_| storage.begin())).await?;
    // Whatever a successor writes then follows the start of every part.
    if let Some(latest) = commits.iter().map(|commit| commit.start()).max() {
        sequencer.check_head(latest).await?;
    }
    let commits: Vec<_> =
        commits.into_iter().zip(parts).map(|(commit, part)| commit.commit(part)).collect();
    // One failure does not drop the others, which could leave their locks behind.
    let results: Vec<_> =
        stream::iter(commits).buffer_unordered(MAX_CONCURRENT_PARTS).collect().await;
    results.into_iter().try_for_each(|result| result.map(drop))
}
