//! The deletion of what compaction has made obsolete: the log below the compacted revision, and the
//! versions that its entries superseded.
//!
//! No view of a later commit reads those rows, and neither a batch nor the journal contains them.
//! So their deletion needs no fence, and runs concurrently with the batches. The stores' garbage
//! collection then frees the space.

use std::convert::Infallible;
use std::time::Duration;

use super::Sequencer;
use crate::error::Result;
use crate::layout::{self, LogRecord};
use crate::storage::{Scan, Writes};
use crate::view::View;

/// A step reads no further log record once it deletes this many rows.
const STEP_ROWS: usize = 2048;

const RETRY_DELAY: Duration = Duration::from_secs(1);

pub async fn run(sequencer: &Sequencer) -> Infallible {
    let (mut compactions, mut from) = (sequencer.compacted.subscribe(), 0);
    loop {
        let compacted = *compactions.borrow_and_update();
        while from < compacted {
            match step(sequencer, from, compacted).await {
                Ok(next) => from = next,
                Err(error) => {
                    tracing::warn!("compacted etcd revisions are not deleted yet: {error}");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
        sequencer.reclaimed.send_replace(compacted);
        // The sender is a field of the sequencer, so the wait cannot fail.
        let _ = compactions.changed().await;
    }
}

/// Deletes the log records whose last revision is at least `from` and below `compacted`. Returns
/// the start of the next step. The changes of the compacted revision itself stay, because a watch
/// may begin there.
async fn step(sequencer: &Sequencer, from: i64, compacted: i64) -> Result<i64> {
    let commit = sequencer.storage.begin().await?;
    let head = sequencer.state.lock().head;
    let view = View::stored_at(sequencer.storage.clone(), commit.start(), head);
    let obsolete = layout::log_row(from, 0)..layout::log_row(compacted, 0);
    let (mut rows, mut writes) = (view.rows(obsolete, Scan::Ascending, STEP_ROWS), Writes::new());
    let mut next = from;
    while writes.len() < STEP_ROWS {
        let Some(row) = rows.next().await? else {
            next = compacted;
            break;
        };
        for entry in layout::decode::<LogRecord>(&row)?.entries {
            next = entry.revision;
            writes.extend(entry.previous.map(|old| (layout::version_row(&entry.key, old), None)));
        }
        writes.insert(row.0, None);
    }
    if !writes.is_empty() {
        commit.commit(writes).await?;
    }
    Ok(next)
}
