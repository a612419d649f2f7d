//! Checkpoints: the journal's rows are written to their regions beside the batches. Then, between two batches,
//! the head is written and the records are deleted.
//!
//! Until then reads take those rows from the journal, so each region's **part** commits on its own, in one phase.
//! A deposed sequencer's part is harmless: the successor's journal hides its rows until the successor has
//! written them, and then it conflicts.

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
pub struct Checkpoint {
    /// The journal that it writes, and the head after that.
    journal: Arc<Journal>,
    head: Head,
    parts: JoinHandle<Result<()>>,
}

impl Checkpoint {
    /// Finishes the running checkpoint if its parts are written or the journal is full. Begins one if the
    /// journal is half full.
    pub async fn advance(
        running: &mut Option<Checkpoint>,
        sequencer: &Arc<Sequencer>,
    ) -> Result<()> {
        let limit = sequencer.quotas.journal_bytes;
        let is_full = sequencer.state.lock().journal.bytes >= limit;
        if let Some(checkpoint) = running.take_if(|it| is_full || it.parts.is_finished()) {
            checkpoint.finish(sequencer).await?;
        }
        let state = sequencer.state.lock();
        if running.is_none() && state.journal.bytes >= limit / 2 {
            let journal = Arc::clone(&state.journal);
            let parts = tokio::spawn(write_parts(Arc::clone(sequencer), Arc::clone(&journal)));
            *running = Some(Checkpoint { journal, head: state.head, parts });
        }
        Ok(())
    }

    /// No batch may commit meanwhile. A direct commit after it needs a new start timestamp.
    pub async fn finish(self, sequencer: &Sequencer) -> Result<()> {
        let Checkpoint { journal, head, parts } = self;
        parts.await.map_err(|error| Error::Storage(error.to_string()))??;
        let commit = sequencer.storage.begin().await?;
        sequencer.check_head(commit.start()).await?;
        let writes = journal.deletions(head).chain([(layout::head_row(), head.content())]);
        let at = commit.commit(writes.collect()).await?;
        let whole = Arc::clone(&sequencer.state.lock().journal);
        let rest = Arc::new(whole.after(&journal, head));
        let mut state = sequencer.state.lock();
        (state.at, state.journal) = (at, rest);
        metrics::counter!("esker_etcd_checkpoints_total").increment(1);
        Ok(())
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
