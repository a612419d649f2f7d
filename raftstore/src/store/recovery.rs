//! Crash recovery: on opening, a store reconciles its two engines and its journal.
//!
//! The key-value engine holds the state after some prefix of its writes. First the
//! [journal](crate::store::journal) records that it lacks are redone, in order, so that no region
//! is behind what this store has acted on. Then every region's descriptor, applied index and Raft
//! state are compared. An inconsistency that a crash cannot explain stops the store.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use bytes::Bytes;
use crossbeam_channel::unbounded;
use esker_engine::{KvBatch, LogBatch, LogEngine};
use esker_model::{Region, RegionId};
use esker_mutants::bug;
use esker_raft::{Entries, LogIndex, PeerId, Term};
use esker_rpc::proto::esker::command::RegionSnapshot as SnapshotData;
use prost::Message as _;

use crate::apply::Applier;
use crate::config::APPLY_BATCH_BYTES;
use crate::error::StoreError;
use crate::message::Effect;
use crate::peer::PeerSeed;
use crate::snapshot::ReceivedSnapshot;
use crate::snapshot::installation::{Installation, clear_range, write_tombstone};
use crate::state::{self, Applied, RaftState, RegionState, decode_entry};
use crate::store::journal::JournalRecord;
use crate::store::shared::Shared;

/// Redoes the journalled changes that the key-value engine has lost. Afterwards they are all
/// durable there, and the journal is empty.
fn redo(shared: &Shared, records: Vec<JournalRecord>, snapshots: &Path) -> Result<(), StoreError> {
    if records.is_empty() {
        return Ok(());
    }
    let kv = &shared.kv;
    // The last record that deleted each region's log. Earlier `Committed` records of that region
    // cannot be replayed, and need not be, because the key-value engine already has its splits.
    let mut dropped: HashMap<RegionId, usize> = HashMap::new();
    // For each region, the position of each snapshot record, and the index to which it brings the
    // region.
    let mut installed: HashMap<RegionId, Vec<(usize, LogIndex)>> = HashMap::new();
    for (position, record) in records.iter().enumerate() {
        if !matches!(record, JournalRecord::Committed { .. }) {
            dropped.insert(record.region(), position);
        }
        if let JournalRecord::Installing { region, applied, dedup, .. } = record {
            let dedup = decode_dedup(region.id, dedup.clone())?;
            installed.entry(region.id).or_default().push((position, brings(*applied, &dedup)));
        }
    }
    let (_, no_tasks) = unbounded();
    let mut applier = Applier::new(shared, 0, no_tasks, shared.apply.backlogs()[0].clone());
    let mut files = Vec::new();
    for (position, record) in records.into_iter().enumerate() {
        match record {
            JournalRecord::Committed { region, index } => {
                if dropped.get(&region).is_none_or(|dropped| *dropped < position) {
                    catch_up(shared, &mut applier, region, index)?;
                }
            }
            JournalRecord::Installing { region, applied, files: record, dedup } => {
                let received = ReceivedSnapshot::from_record(snapshots, &record)?;
                let dedup = decode_dedup(region.id, dedup)?;
                if must_install(shared, &region, applied)? {
                    tracing::info!(region = %region.id, "installing a snapshot again");
                    received.require(kv)?;
                    let before = match state::region_state(kv, region.id)? {
                        Some(RegionState::Normal(before)) => Some(before),
                        Some(RegionState::Tombstone { .. }) | None => None,
                    };
                    let snapshot = Installation {
                        descriptor: &region,
                        applied,
                        dedup: &dedup,
                        files: &received,
                    };
                    snapshot.carry_out(kv, shared.store, before.as_ref(), kv.sequence())?;
                }
                files.push(received);
            }
            JournalRecord::Removed { region, peer, tombstone, applied } => {
                let is_done = match state::region_state(kv, region.id)? {
                    Some(RegionState::Tombstone { peer: tombstoned, .. }) => tombstoned >= peer,
                    // The data may belong to a later peer, which got it from a later snapshot. The
                    // descriptor cannot tell, because one change can remove this store's peer and
                    // add the next.
                    Some(RegionState::Normal(_)) => {
                        let has = state::brought(kv, region.id)?;
                        let later = installed.get(&region.id).into_iter().flatten();
                        let next = later.copied().find(|(at, _)| *at > position);
                        has.zip(next).is_some_and(|(has, (_, next))| has >= next)
                    }
                    None => false,
                };
                if !is_done {
                    tracing::info!(region = %region.id, "removing a replica again");
                    write_tombstone(kv, &region, peer, tombstone, applied, kv.sequence())?;
                }
            }
        }
    }
    kv.persist()?;
    shared.journal.forget(shared.journal.covered())?;
    if bug!(LeakSnapshotFiles) {
        return Ok(());
    }
    files.iter().for_each(ReceivedSnapshot::discard);
    Ok(())
}

/// The index as of which a snapshot describes the region. For a witness it may be later than the
/// applied index.
fn brings(applied: Applied, carried: &SnapshotData) -> LogIndex {
    applied.index.max(LogIndex(carried.shaped))
}

/// Whether the key-value engine has lost the installation of this snapshot.
fn must_install(shared: &Shared, region: &Region, snapshot: Applied) -> Result<bool, StoreError> {
    let kv = &shared.kv;
    let me = |region: &Region| region.peer_on(shared.store).map(|me| me.id);
    Ok(match state::region_state(kv, region.id)? {
        // Compare applied indexes, because a peer gets no snapshot of what it has already applied.
        // The descriptor's index would not do: a witness may get two snapshots with the same one,
        // of which the second starts its log at a later entry.
        Some(RegionState::Normal(here)) if me(&here) == me(region) => {
            let applied = state::applied(kv, region.id)?;
            applied.is_none_or(|applied| applied.index < snapshot.index)
        }
        // Another peer is here. Install only if it is earlier than the snapshot's; otherwise the
        // snapshot's peer has left since.
        Some(RegionState::Normal(here)) => me(&here).is_some_and(|here| Some(here) < me(region)),
        // Install only if the snapshot is for a later peer than the removed one.
        Some(RegionState::Tombstone { peer, .. }) => me(region).is_some_and(|me| me > peer),
        None => true,
    })
}

fn decode_dedup(region: RegionId, stored: Bytes) -> Result<SnapshotData, StoreError> {
    SnapshotData::decode(stored).map_err(|error| StoreError::Corrupt {
        what: format!("the journal record of a snapshot of region {region}"),
        why: error.to_string(),
    })
}

/// Applies the region's log up to an entry that changed its metadata.
fn catch_up(
    shared: &Shared,
    applier: &mut Applier,
    id: RegionId,
    index: LogIndex,
) -> Result<(), StoreError> {
    let (kv, log) = (&shared.kv, &shared.log);
    let corrupt =
        |why: String| StoreError::Corrupt { what: format!("the state of region {id}"), why };
    loop {
        let region = match state::region_state(kv, id)? {
            Some(RegionState::Normal(region)) => region,
            // The record's peer has left, and its changes are durable.
            Some(RegionState::Tombstone { .. }) => return Ok(()),
            None => return Err(corrupt("it is in the journal but not in the data".into())),
        };
        let applied = state::applied(kv, id)?
            .ok_or_else(|| corrupt("it has data but no applied index".into()))?;
        if applied.index >= index {
            return Ok(());
        }
        let (from, to) = (applied.index.0 + 1, index.0 + 1);
        let entries = log.entries(id.0, from, to, APPLY_BATCH_BYTES)?;
        let entries = entries
            .into_iter()
            .map(|(index, stored)| decode_entry(id, index, stored))
            .collect::<Result<Vec<_>, _>>()?;
        for effect in applier.replay(&region, applied, Entries::from(entries))? {
            let Effect::Split { children, left, .. } = effect else { continue };
            for child in children {
                shared.ranges.settle(child.id);
            }
            for region in left {
                clear_range(kv, &region.range)?;
            }
        }
    }
}

/// Reconciles the log and the data of every peer that this store holds, and returns those peers.
///
/// # Errors
/// If the disk fails, or its data is inconsistent.
pub fn restore(
    shared: &Shared,
    records: Vec<JournalRecord>,
    snapshots: &Path,
) -> Result<Vec<PeerSeed>, StoreError> {
    let (kv, log) = (&shared.kv, &shared.log);
    redo(shared, records, snapshots)?;
    let mut seeds = Vec::new();
    let mut tombstoned = false;
    let mut tombstones = Vec::new();
    let mut obsolete = LogBatch::new();
    for (id, found) in state::region_states(kv)? {
        let descriptor = match found {
            RegionState::Normal(descriptor) => descriptor,
            RegionState::Tombstone { peer, .. } => {
                // Keep the Raft state of a later peer of the region, even if it is still empty. An
                // empty voter that forgot its vote could vote twice.
                if state::raft_state(log, id)?.is_some_and(|left| left.peer <= peer) {
                    obsolete.remove(id.0);
                }
                tombstones.push((peer, id));
                continue;
            }
        };
        if descriptor.peer_on(shared.store).is_none() {
            // The removal was applied, and the crash came before the data was deleted.
            let applied = state::applied(kv, id)?.unwrap_or(Applied::INITIAL);
            let peer = state::raft_state(log, id)?.map_or(PeerId(0), |left| left.peer);
            write_tombstone(kv, &descriptor, peer, descriptor.clone(), applied, kv.sequence())?;
            tombstoned = true;
            obsolete.remove(id.0);
            continue;
        }
        seeds.push(restore_peer(shared, id, descriptor, &mut obsolete)?);
    }
    if tombstoned {
        // The tombstones must be durable before the logs are deleted.
        kv.persist()?;
    }
    if !obsolete.is_empty() {
        log.write(&obsolete)?;
    }
    collect_tombstones(shared, tombstones, &seeds)?;
    Ok(seeds)
}

/// Deletes excess tombstones, starting with the lowest peer ids. A single number replaces them. Ids
/// are allocated in increasing order, so no peer up to that id can be new, and none is admitted
/// again.
///
/// Start-up is the safe moment for this, because the journal is empty, the logs of these peers are
/// gone, and no other thread reads the records.
fn collect_tombstones(
    shared: &Shared,
    mut tombstones: Vec<(PeerId, RegionId)>,
    here: &[PeerSeed],
) -> Result<(), StoreError> {
    // Keep the tombstone of a merge target, from which a waiting source learns the outcome of the
    // merge.
    let awaited: HashSet<RegionId> =
        here.iter().filter_map(|seed| Some(seed.merge?.into)).collect();
    // The number cannot stand in for a peer whose id is unknown.
    tombstones.retain(|(peer, region)| *peer != PeerId(0) && !awaited.contains(region));
    tombstones.sort_unstable();
    let kept = shared.config.kept_tombstones * shared.config.workers;
    tombstones.truncate(tombstones.len().saturating_sub(kept));
    let Some((last, _)) = tombstones.last() else { return Ok(()) };
    let mut batch = KvBatch::new();
    for (_, region) in &tombstones {
        state::delete_tombstone(&mut batch, *region);
    }
    state::put_collected(&mut batch, state::collected(&shared.kv)?.max(*last));
    Ok(shared.kv.write(&batch)?)
}

fn restore_peer(
    shared: &Shared,
    id: RegionId,
    descriptor: Region,
    repairs: &mut LogBatch,
) -> Result<PeerSeed, StoreError> {
    let (kv, log) = (&shared.kv, &shared.log);
    let corrupt =
        |why: String| StoreError::Corrupt { what: format!("the state of region {id}"), why };
    let Some(me) = descriptor.peer_on(shared.store).copied() else {
        return Err(corrupt(format!("it has no peer on store {}", shared.store)));
    };
    let applied = state::applied(kv, id)?
        .ok_or_else(|| corrupt("it has data but no applied index".into()))?;
    let stored = state::raft_state(log, id)?;

    let mut raft = stored.unwrap_or(RaftState::empty(me.id));
    if applied.index < raft.truncated.0 {
        return Err(corrupt(format!(
            "its data is at index {} but its log begins after {}",
            applied.index, raft.truncated.0
        )));
    }
    if term_at(log, id, &raft, applied.index)? != Some(applied.term) {
        // Entries are applied only once they are durable in the log, so the log should have this
        // one. Only a split or a snapshot writes data before it updates the log.
        let came_whole = applied == Applied::INITIAL
            || state::installed(kv, id)?.is_some_and(|installed| installed == applied);
        if !came_whole {
            return Err(corrupt(format!(
                "its data is at index {}, but its log ends at {}; the log has lost entries",
                applied.index, raft.last
            )));
        }
        // Reset the log. The data holds everything up to the applied index, and any later entries
        // contradict a committed one.
        repairs.delete_entries(id.0, 0, raft.last.0.saturating_add(1));
        raft.truncated = (applied.index, applied.term);
        raft.last = applied.index;
        if raft.hard_state.term < applied.term {
            raft.hard_state.term = applied.term;
            raft.hard_state.vote = None;
        }
        repairs.put_state(id.0, &raft.encode());
    }
    raft.hard_state.commit = raft.hard_state.commit.max(applied.index);
    if raft.last < raft.hard_state.commit {
        return Err(corrupt(format!(
            "its log ends at {} but index {} was committed; the log has lost entries",
            raft.last, raft.hard_state.commit
        )));
    }
    let last_term = term_at(log, id, &raft, raft.last)?
        .ok_or_else(|| corrupt(format!("its last log entry {} is missing", raft.last)))?;
    let merge = state::merge(kv, id)?;
    Ok(PeerSeed {
        descriptor,
        me,
        raft_state: raft,
        last_term,
        applied,
        generation: 0,
        // Even a peer without a record is not fresh. It may have acknowledged a heartbeat, and so
        // promised its leader not to vote for another, before its first record was written.
        fresh: false,
        merge,
    })
}

pub(crate) fn term_at(
    log: &LogEngine,
    id: RegionId,
    raft: &RaftState,
    index: LogIndex,
) -> Result<Option<Term>, StoreError> {
    if index == raft.truncated.0 {
        return Ok(Some(raft.truncated.1));
    }
    if index > raft.last {
        return Ok(None);
    }
    let stored = log.entry(id.0, index.0)?;
    stored.map(|bytes| decode_entry(id, index.0, bytes).map(|entry| entry.term)).transpose()
}
