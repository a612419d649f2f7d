//! How a batch reaches the stores: directly, or as a record of the journal.
//!
//! **Fencing.** A sequencer's next commit writes the head or the next record, and a claim writes both.

use std::mem::take;
use std::sync::Arc;

use esker_model::Timestamp;

use super::Sequencer;
use crate::error::{Error, Result};
use crate::eval::batch::Effects;
use crate::journal::{self, Journal, MAX_RECORD_BYTES};
use crate::layout::{self, Head};
use crate::storage::{Commit, Scan, Storage, Writes};
use crate::view::View;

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
    /// Commits a claim. The journal is not checkpointed, so that reads can be served even if one of
    /// its regions is unavailable.
    pub(super) async fn commit_claim(
        &self,
        commit: Box<dyn Commit>,
        effects: &mut Effects,
    ) -> Result<Timestamp> {
        // Check for a new record: one written since the journal was read would not have changed the
        // stored head.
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

    pub(super) fn journal_bytes(&self) -> usize {
        self.state.lock().journal.bytes
    }

    /// Whether a batch must be written directly, and not as a record. After a compaction, `reclaim`
    /// must find its rows in the stores.
    pub(super) fn must_be_direct(&self, effects: &Effects) -> bool {
        journal::size(&effects.writes) > MAX_RECORD_BYTES
            || self.state.lock().head.compacted != effects.head.compacted
    }

    /// Commits a batch. It is written directly only if the journal is empty. If it becomes a
    /// record, its writes stay in `effects`.
    pub(super) async fn commit(
        &self,
        commit: Box<dyn Commit>,
        effects: &mut Effects,
    ) -> Result<Timestamp> {
        if self.journal_bytes() == 0
            && (self.must_be_direct(effects)
                || self.storage.one_phase_rows(&effects.writes).await? == effects.writes.len())
        {
            return commit.commit(take(&mut effects.writes)).await;
        }
        let record = layout::encode_record(&effects.writes);
        commit
            .commit(Writes::from([(layout::record_row(effects.head.commits), Some(record))]))
            .await
    }
}
