//! The operations that replace a region's data by a snapshot, or delete it.
//!
//! They may take long, so no apply worker runs them: see [`crate::snapshot::installer`]. Each can
//! be repeated after an interruption at any point. The store's journal records which ones must be.

use esker_engine::{Cf, KvBatch, KvEngine};
use esker_model::{KeyRange, Region, RegionId, StoreId};
use esker_mutants::bug;
use esker_raft::{LogIndex, PeerId};
use esker_rpc::proto::esker::command::RegionSnapshot as SnapshotData;

use crate::apply::dedup;
use crate::error::StoreError;
use crate::merge::apply::MergedSource;
use crate::snapshot::ReceivedSnapshot;
use crate::state::{self, Applied, RegionState, bounds};

/// A snapshot that replaces a region's data.
pub(crate) struct Installation<'a> {
    pub descriptor: &'a Region,
    pub applied: Applied,
    pub dedup: &'a SnapshotData,
    pub files: &'a ReceivedSnapshot,
}

impl Installation<'_> {
    /// Installs the snapshot. `before` is the region as `store` held it, and `unread_since` is as
    /// for [`remove_data`]. Returns the merge sources that the snapshot has absorbed, whose local
    /// replicas and data are removed.
    pub fn carry_out(
        &self,
        kv: &KvEngine,
        store: StoreId,
        before: Option<&Region>,
        unread_since: u64,
    ) -> Result<Vec<RegionId>, StoreError> {
        let id = self.descriptor.id;
        let mut batch = KvBatch::new();
        let merged_sources = MergedSource::all(kv, id, &self.descriptor.range)?;

        let range = &self.descriptor.range;
        let other = before.map(|before| &before.range).filter(|before| *before != range);
        let sources = merged_sources.iter().map(|source| &source.region.range);
        for range in [range].into_iter().chain(other).chain(sources) {
            remove_data(kv, &mut batch, range, unread_since)?;
        }
        kv.write(&batch)?;
        kv.ingest(self.files.files())?;
        batch.clear();
        state::put_region(&mut batch, id, &RegionState::Normal(self.descriptor.clone()));
        state::put_installed(&mut batch, id, self.applied);
        if !bug!(OmitDedupFromSnapshot) {
            dedup::replace(kv, &mut batch, id, self.dedup)?;
        }
        match self.dedup.shaped {
            0 => state::delete_descriptor_index(&mut batch, id),
            shaped => state::put_descriptor_index(&mut batch, id, LogIndex(shaped)),
        }
        // Any merge that this replica was waiting for has been rolled back, or it would have been
        // sent no snapshot.
        state::delete_merge(&mut batch, id);
        let mut ended = Vec::with_capacity(merged_sources.len());
        for source in merged_sources {
            let id = source.region.id;
            state::put_region(&mut batch, id, &source.tombstone(store));
            state::delete_merge(&mut batch, id);
            ended.push(id);
        }
        kv.write(&batch)?;
        Ok(ended)
    }
}

/// Deletes the data of a range that no region owns any more, or whose region is getting new data.
/// No reader has started on the range since the engine's sequence number was `unread_since`.
fn remove_data(
    kv: &KvEngine,
    batch: &mut KvBatch,
    range: &KeyRange,
    unread_since: u64,
) -> Result<(), StoreError> {
    // Deleting whole files frees their space at once. But a reader that started earlier would lose
    // their contents, so if there is one, the files stay until they are compacted.
    if !kv.has_snapshot_up_to(unread_since)? {
        let (start, end) = bounds(range);
        // Deleting a file may briefly uncover an older record. An older fragment may date from
        // before a split, and would cover keys of another region.
        for cf in Cf::DATA.into_iter().filter(|cf| !Cf::FRAGMENTS.contains(cf)) {
            kv.delete_files_in_range(cf, start, end)?;
        }
    }
    delete_keys(kv, batch, range)
}

/// Deletes the keys of a range. An empty range gets no range deletion, because that would force
/// files that are ingested later into a level above it, rather than their final one.
fn delete_keys(kv: &KvEngine, batch: &mut KvBatch, range: &KeyRange) -> Result<(), StoreError> {
    let (start, end) = bounds(range);
    let view = kv.snapshot();
    for cf in Cf::DATA {
        let mut iter = view.iter(cf, start, end);
        iter.seek_to_first();
        if iter.valid()? {
            batch.delete_range(cf, start, end);
        }
    }
    Ok(())
}

/// Deletes the data of the region `range`, and writes a tombstone for `peer`. `unread_since` is as
/// for [`remove_data`].
pub(crate) fn write_tombstone(
    kv: &KvEngine,
    range: &Region,
    peer: PeerId,
    tombstone: Region,
    applied: Applied,
    unread_since: u64,
) -> Result<(), StoreError> {
    let id = range.id;
    let mut batch = KvBatch::new();
    // A region without a range has no data.
    let has_data = range.is_initialized();
    bug!(KeepRemovedPeerData, has_data = false);
    if has_data {
        remove_data(kv, &mut batch, &range.range, unread_since)?;
    }
    state::put_region(&mut batch, id, &RegionState::Tombstone { region: tombstone, peer, applied });
    state::delete_applied(&mut batch, id);
    state::delete_merge(&mut batch, id);
    dedup::delete_if_any(kv, &mut batch, id)?;
    Ok(kv.write(&batch)?)
}

/// Deletes the data of a range that a split left unowned on this store. No file is deleted
/// directly, because a crash may undo the split.
pub(crate) fn clear_range(kv: &KvEngine, range: &KeyRange) -> Result<(), StoreError> {
    let mut batch = KvBatch::new();
    delete_keys(kv, &mut batch, range)?;
    Ok(kv.write(&batch)?)
}
