//! How a batch reaches the stores: directly, or as a record of the journal and later by a checkpoint.
//!
//! **Fencing.** A sequencer's next commit writes the head or the next record, and a claim writes both. A late
//! part of a checkpoint is harmless: the successor's journal hides its rows until the successor has written
//! them, and then it conflicts.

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
    /// Commits a claim. The journal stays, so that a region which it names is not needed to serve reads.
    pub(super) async fn commit_claim(
        &self,
        commit: Box<dyn Commit>,
        effects: &mut Effects,
    ) -> Result<Timestamp> {
        // A record that has come since the journal was read leaves the stored head as it was.
        let next = layout::record_row(effects.head.commits + 1);
        if !self.storage.get(commit.start(), vec![next.clone()]).await?.is_empty() {
            return Err(Error::LeaderChanged);
        }
        let journal = Arc::clone(&self.state.lock().journal);
        let has_records = journal.bytes > 0;
        let base =
            if has_records { journal.base.with_claim_of(effects.head) } else { effects.head };
        let mut writes = take(&mut effects.writes);
        writes.extend([(layout::head_row(), base.content()), (next, None)]);
        let at = commit.commit(writes).await?;
        self.state.lock().journal = Arc::new(Journal { base, ..Arc::unwrap_or_clone(journal) });
        Ok(at)
    }

    /// Commits a batch. Its writes stay in `effects` if they have become a record.
    pub(super) async fn commit(
        &self,
        commit: Box<dyn Commit>,
        effects: &mut Effects,
    ) -> Result<Timestamp> {
        let (journal, compacted) = {
            let state = self.state.lock();
            (Arc::clone(&state.journal), state.head.compacted)
        };
        // After a compaction, `reclaim` must find its rows in the stores. The journal is full if a predecessor's
        // checkpoint has failed.
        let must_be_direct = compacted != effects.head.compacted
            || journal.bytes >= self.quotas.journal_bytes
            || journal::size(&effects.writes) > MAX_RECORD_BYTES;
        let is_one_phase = || self.storage.one_phase_rows(&effects.writes) == effects.writes.len();
        let writes = if journal.bytes == 0 && (must_be_direct || is_one_phase()) {
            take(&mut effects.writes)
        } else if must_be_direct {
            let mut writes = journal.rows.clone();
            writes.append(&mut effects.writes);
            writes.extend(journal.deletions(effects.head));
            writes
        } else {
            let record = layout::encode_record(&effects.writes);
            Writes::from([(layout::record_row(effects.head.commits), Some(record))])
        };
        commit.commit(writes).await
    }

    /// Empties the journal if it is full. Reads take its rows from the records until the head is written,
    /// so each region's rows commit on their own, in one phase.
    pub(super) async fn checkpoint(&self) -> Result<()> {
        let (journal, head) = {
            let state = self.state.lock();
            (Arc::clone(&state.journal), state.head)
        };
        if journal.bytes < self.quotas.journal_bytes {
            return Ok(());
        }
        let mut rows = journal.rows.clone();
        rows.remove(&layout::head_row());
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
        // One failure does not drop the others, which could leave their locks behind.
        let results: Vec<_> =
            stream::iter(commits).buffer_unordered(MAX_CONCURRENT_PARTS).collect().await;
        results.into_iter().try_for_each(|result| result.map(drop))?;

        let commit = self.storage.begin().await?;
        self.check_head(commit.start()).await?;
        let last = journal.deletions(head).chain([(layout::head_row(), head.content())]);
        let at = commit.commit(last.collect()).await?;
        let mut state = self.state.lock();
        (state.at, state.journal) = (at, Arc::new(Journal::new(head)));
        metrics::counter!("esker_etcd_checkpoints_total").increment(1);
        Ok(())
    }
}
