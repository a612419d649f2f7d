//! How a batch reaches the stores: directly, or as a record of the journal and later by a checkpoint.
//!
//! **Fencing.** A sequencer's next commit writes the head or the next record. Its checkpoint writes rows of
//! the journal. A claim writes all of these, so it conflicts with whatever its predecessor has begun.

use std::mem::take;
use std::sync::Arc;

use esker_model::Timestamp;
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, stream};

use super::Sequencer;
use crate::error::{Error, Result};
use crate::eval::batch::Effects;
use crate::journal::{self, Journal, MAX_RECORD_BYTES};
use crate::layout::{self, Head};
use crate::storage::{Commit, Scan, Storage, Writes};
use crate::view::View;

/// Transactions of a checkpoint that are in flight at the same time.
const MAX_CONCURRENT_PARTS: usize = 64;

/// The journal that follows the stored head, and the head after it.
pub async fn read_journal(
    storage: &Arc<dyn Storage>,
    at: Timestamp,
    base: Head,
) -> Result<(Journal, Head)> {
    let view = View::stored_at(Arc::clone(storage), at, base);
    let mut records = view.rows(layout::record_rows(base.commits), Scan::Descending, usize::MAX);
    let (mut journal, mut head) = (Journal::new(base), base);
    while let Some(record) = records.next().await? {
        head = journal.replay(head, &record)?;
    }
    Ok((journal, head))
}

impl Sequencer {
    /// Commits the first batch of a term, and the journal with it.
    pub(super) async fn commit_claim(
        &self,
        commit: Box<dyn Commit>,
        effects: &mut Effects,
    ) -> Result<Timestamp> {
        // A record that has come since the journal was read leaves the stored head as it was.
        let next = vec![layout::record_row(effects.head.commits)];
        if !self.storage.get(commit.start(), next).await?.is_empty() {
            return Err(Error::LeaderChanged);
        }
        commit.commit(self.with_journal(effects)).await
    }

    /// Commits a batch. Its writes stay in `effects` if they have become a record.
    pub(super) async fn commit(
        &self,
        commit: Box<dyn Commit>,
        effects: &mut Effects,
    ) -> Result<Timestamp> {
        let (has_records, is_compaction) = {
            let state = self.state.lock();
            (state.journal.bytes > 0, state.head.compacted != effects.head.compacted)
        };
        // After a compaction, `reclaim` must find its rows in the stores.
        let must_be_direct = is_compaction || journal::size(&effects.writes) > MAX_RECORD_BYTES;
        let is_one_phase = || self.storage.one_phase_rows(&effects.writes) == effects.writes.len();
        let writes = if !has_records && (must_be_direct || is_one_phase()) {
            take(&mut effects.writes)
        } else if must_be_direct {
            self.with_journal(effects)
        } else {
            let record = layout::encode_record(&effects.writes);
            Writes::from([(layout::record_row(effects.head.commits), Some(record))])
        };
        commit.commit(writes).await
    }

    /// Takes the writes of a batch, and adds those that empty the journal.
    fn with_journal(&self, effects: &mut Effects) -> Writes {
        let journal = Arc::clone(&self.state.lock().journal);
        let mut writes = journal.rows.clone();
        writes.append(&mut effects.writes);
        writes.extend(journal.deletions(effects.head));
        writes
    }

    /// Empties the journal if it is full. The records hold until the head is written, so each region's rows
    /// commit on their own, in one phase.
    pub(super) async fn checkpoint(&self) -> Result<()> {
        let (journal, head) = {
            let state = self.state.lock();
            (Arc::clone(&state.journal), state.head)
        };
        if journal.bytes < self.quotas.journal_bytes {
            return Ok(());
        }
        let mut rows = journal.rows.clone();
        let mut last = rows.split_off(&layout::head_row());
        last.extend(journal.deletions(head));
        let mut parts = Vec::new();
        while !rows.is_empty() {
            let next = rows.keys().nth(self.storage.one_phase_rows(&rows)).cloned();
            let rest = next.map(|next| rows.split_off(&next)).unwrap_or_default();
            parts.push(std::mem::replace(&mut rows, rest));
        }

        let commits = try_join_all(parts.iter().map(|_| self.storage.begin())).await?;
        if let Some(latest) = commits.iter().map(|commit| commit.start()).max() {
            self.check_head(latest).await?;
        }
        let commits: Vec<_> =
            commits.into_iter().zip(parts).map(|(commit, part)| commit.commit(part)).collect();
        // None is dropped halfway, which could leave its locks behind.
        let results: Vec<_> =
            stream::iter(commits).buffer_unordered(MAX_CONCURRENT_PARTS).collect().await;
        results.into_iter().try_for_each(|result| result.map(drop))?;

        let commit = self.storage.begin().await?;
        self.check_head(commit.start()).await?;
        let at = commit.commit(last).await?;
        let mut state = self.state.lock();
        (state.at, state.journal) = (at, Arc::new(Journal::new(head)));
        metrics::counter!("esker_etcd_checkpoints_total").increment(1);
        Ok(())
    }
}
