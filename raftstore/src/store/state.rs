//! The durable state of a store's regions, and its encoding.
//!
//! These records are in the `kv` engine's column family `meta`, next to the data that they
//! describe:
//!
//! ```text
//! 'r' region  → format, state, descriptor      the region's descriptor
//! 'a' region  → format, applied index and term the data's applied position
//! 'i' region  → as for 'a'                     the last installed snapshot
//! 'm' region  → format, see below              the pending merge and its target
//! 'w' region  → format, index                  the entry as of which a witness has the descriptor
//! 'c'         → format, peer                   the last peer whose tombstone was collected
//! 'g' applier → format, timestamp              the GC safe point up to which versions were removed
//! ```
//!
//! The `log` engine holds one record per group, next to its entries: the peer, term, vote, a
//! committed index, and the end of the truncated prefix. It is written when any of them other than
//! the commit index changes. The end of the log is recovered from the entries. Each entry also
//! records the commit index at the time it was written, because a peer with a membership change in
//! its log must know that the previous one is committed (see
//! `components/raft/src/group/membership.rs`).
//!
//! The `kv` engine may lose its latest writes. What remains is a consistent earlier state, and the
//! log holds everything needed to redo the rest. Three rules ensure that. The applied index is
//! written together with the data that it describes. A change to the regions themselves (split,
//! membership, snapshot, removal) is in the journal (`journal.rs`) before anything acts on it. And
//! the log is truncated only up to an applied index that is durable.

use bytes::{Buf, BufMut, Bytes};
use esker_engine::{Cf, KvBatch, KvEngine, KvSnapshot, LogBatch, LogEngine};
use esker_model::{Epoch, KeyRange, Region, RegionId, StoreId, Timestamp};
use esker_raft::{Entry, HardState, LogIndex, Payload, PeerId, Term};
use esker_rpc::proto::metapb;
use prost::Message as _;

use crate::config::{INITIAL_INDEX, INITIAL_TERM};
use crate::error::StoreError;
use crate::merge::Merge;

const FORMAT: u8 = 2;
/// The format of the descriptor of a region with witnesses. A release without witnesses must refuse
/// it, or it would serve keys from a replica that has none.
const WITNESS_FORMAT: u8 = 3;
/// The format of a group's record in the log.
const RAFT_FORMAT: u8 = 3;
const REGION_PREFIX: u8 = b'r';
const APPLY_PREFIX: u8 = b'a';
const INSTALLED_PREFIX: u8 = b'i';
const MERGE_PREFIX: u8 = b'm';
const DESCRIPTOR_INDEX_PREFIX: u8 = b'w';
const SAFE_POINT_PREFIX: u8 = b'g';
const COLLECTED_KEY: &[u8] = b"c";
const KEY_BYTES: usize = 9;

fn key(prefix: u8, region: RegionId) -> [u8; KEY_BYTES] {
    let mut key = [prefix; KEY_BYTES];
    key[1..].copy_from_slice(&region.0.to_be_bytes());
    key
}

fn corrupt(what: &str, region: RegionId, why: impl ToString) -> StoreError {
    StoreError::Corrupt { what: format!("the {what} of region {region}"), why: why.to_string() }
}

fn check_format(
    what: &str,
    region: RegionId,
    stored: &mut &[u8],
    known: u8,
) -> Result<(), StoreError> {
    match stored.first() {
        Some(&found) if found == known => {
            stored.advance(1);
            Ok(())
        }
        Some(&found) => Err(StoreError::Format {
            what: format!("the {what} of region {region}"),
            found: found.into(),
            known: known.into(),
        }),
        None => Err(corrupt(what, region, "it is empty")),
    }
}

/// A range's bounds in the form that the engine takes.
pub fn bounds(range: &KeyRange) -> (&[u8], Option<&[u8]>) {
    (range.start(), range.end().map(|end| &end[..]))
}

/// The stored state of a region on this store.
#[derive(Clone, Debug, PartialEq)]
pub enum RegionState {
    Normal(Region),
    /// The peer was removed. The record outlives the data, so that a delayed message cannot bring
    /// the peer back, and so that a candidate which waits for this peer's vote can learn its commit
    /// index.
    Tombstone {
        region: Region,
        /// The removed peer. Successive peers of a region on one store have increasing ids.
        peer: PeerId,
        applied: Applied,
    },
}

impl RegionState {
    fn encode(&self) -> Vec<u8> {
        let format = match self {
            RegionState::Normal(region) if region.peers.iter().any(|peer| peer.witness) => {
                WITNESS_FORMAT
            }
            RegionState::Normal(_) | RegionState::Tombstone { .. } => FORMAT,
        };
        let mut out = vec![format];
        let region = match self {
            RegionState::Normal(region) => {
                out.push(0);
                region
            }
            RegionState::Tombstone { region, peer, applied } => {
                out.push(2);
                out.put_u64(applied.index.0);
                out.put_u64(applied.term.0);
                out.put_u64(peer.0);
                region
            }
        };
        out.extend_from_slice(&metapb::Region::from(region).encode_to_vec());
        out
    }

    fn decode(id: RegionId, mut stored: &[u8]) -> Result<Self, StoreError> {
        const WHAT: &str = "descriptor";
        let known = if stored.first() == Some(&FORMAT) { FORMAT } else { WITNESS_FORMAT };
        check_format(WHAT, id, &mut stored, known)?;
        let short = || corrupt(WHAT, id, "it is truncated");
        let kind = stored.try_get_u8().map_err(|_| short())?;
        let mut removed = None;
        if kind == 2 {
            let index = LogIndex(stored.try_get_u64().map_err(|_| short())?);
            let term = Term(stored.try_get_u64().map_err(|_| short())?);
            let peer = PeerId(stored.try_get_u64().map_err(|_| short())?);
            removed = Some((peer, Applied { index, term }));
        }
        let region = metapb::Region::decode(stored).map_err(|e| corrupt(WHAT, id, e))?;
        let region = Region::try_from(region).map_err(|e| corrupt(WHAT, id, e))?;
        match (kind, removed) {
            (0, None) => Ok(RegionState::Normal(region)),
            (2, Some((peer, applied))) => Ok(RegionState::Tombstone { region, peer, applied }),
            _ => Err(corrupt(WHAT, id, format!("unknown state {kind}"))),
        }
    }
}

/// The last entry that is applied to a region's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Applied {
    pub index: LogIndex,
    pub term: Term,
}

impl Applied {
    /// The applied position of a new region.
    pub const INITIAL: Applied =
        Applied { index: LogIndex(INITIAL_INDEX), term: Term(INITIAL_TERM) };

    fn encode(self) -> [u8; 17] {
        let mut out = [FORMAT; 17];
        out[1..9].copy_from_slice(&self.index.0.to_be_bytes());
        out[9..].copy_from_slice(&self.term.0.to_be_bytes());
        out
    }

    fn decode(id: RegionId, mut stored: &[u8]) -> Result<Self, StoreError> {
        const WHAT: &str = "applied index";
        check_format(WHAT, id, &mut stored, FORMAT)?;
        let mut next = || stored.try_get_u64().map_err(|e| corrupt(WHAT, id, e));
        Ok(Applied { index: LogIndex(next()?), term: Term(next()?) })
    }
}

pub fn put_region(batch: &mut KvBatch, id: RegionId, state: &RegionState) {
    batch.put(Cf::Meta, &key(REGION_PREFIX, id), &state.encode());
}

pub fn put_applied(batch: &mut KvBatch, id: RegionId, applied: Applied) {
    batch.put(Cf::Meta, &key(APPLY_PREFIX, id), &applied.encode());
}

/// Records that the region's data was installed as a whole at `applied`, so that the log need not
/// have the earlier entries.
pub fn put_installed(batch: &mut KvBatch, id: RegionId, applied: Applied) {
    batch.put(Cf::Meta, &key(INSTALLED_PREFIX, id), &applied.encode());
    put_applied(batch, id, applied);
}

/// The position of the last installed snapshot, if there has been one.
pub fn installed(kv: &KvEngine, id: RegionId) -> Result<Option<Applied>, StoreError> {
    let stored = kv.get(Cf::Meta, &key(INSTALLED_PREFIX, id))?;
    stored.map(|stored| Applied::decode(id, &stored)).transpose()
}

/// Deletes the applied index. The position of the last snapshot is kept, because a merge source of
/// this region may still need it.
pub fn delete_applied(batch: &mut KvBatch, id: RegionId) {
    batch.delete(Cf::Meta, &key(APPLY_PREFIX, id));
}

/// Records that this replica is a witness whose descriptor is as of `index`, although its log
/// begins earlier. The descriptor already reflects the entries up to `index`.
pub fn put_descriptor_index(batch: &mut KvBatch, id: RegionId, index: LogIndex) {
    let mut stored = vec![FORMAT];
    stored.put_u64(index.0);
    batch.put(Cf::Meta, &key(DESCRIPTOR_INDEX_PREFIX, id), &stored);
}

/// Clears that record, because the replica's data and descriptor arrived together.
pub fn delete_descriptor_index(batch: &mut KvBatch, id: RegionId) {
    batch.delete(Cf::Meta, &key(DESCRIPTOR_INDEX_PREFIX, id));
}

/// The last entry that the descriptor reflects, although it may not be applied yet. Zero if there
/// is no such record.
pub fn descriptor_index(kv: &KvEngine, id: RegionId) -> Result<LogIndex, StoreError> {
    const WHAT: &str = "shape";
    let Some(stored) = kv.get(Cf::Meta, &key(DESCRIPTOR_INDEX_PREFIX, id))? else {
        return Ok(LogIndex(0));
    };
    let mut stored = &stored[..];
    check_format(WHAT, id, &mut stored, FORMAT)?;
    stored.try_get_u64().map(LogIndex).map_err(|e| corrupt(WHAT, id, e))
}

/// The index as of which the last snapshot described the region, if there has been one. It never
/// decreases, even from one replica of the region on this store to the next.
pub fn brought(kv: &KvEngine, id: RegionId) -> Result<Option<LogIndex>, StoreError> {
    let shaped = descriptor_index(kv, id)?;
    Ok(installed(kv, id)?.map(|installed| installed.index.max(shaped)))
}

/// Records that the region is waiting to be merged into another.
pub fn put_merge(batch: &mut KvBatch, id: RegionId, merge: &Merge) {
    let Merge { into, epoch, prepared, target_applied } = merge;
    let mut stored = vec![FORMAT];
    for field in [into.0, epoch.conf_ver, epoch.version, prepared.0, target_applied.0] {
        stored.put_u64(field);
    }
    batch.put(Cf::Meta, &key(MERGE_PREFIX, id), &stored);
}

/// Clears the pending merge, because it was committed or rolled back.
pub fn delete_merge(batch: &mut KvBatch, id: RegionId) {
    batch.delete(Cf::Meta, &key(MERGE_PREFIX, id));
}

fn decode_merge(id: RegionId, mut stored: &[u8]) -> Result<Merge, StoreError> {
    const WHAT: &str = "merge";
    check_format(WHAT, id, &mut stored, FORMAT)?;
    let mut next = || stored.try_get_u64().map_err(|e| corrupt(WHAT, id, e));
    Ok(Merge {
        into: RegionId(next()?),
        epoch: Epoch { conf_ver: next()?, version: next()? },
        prepared: LogIndex(next()?),
        target_applied: LogIndex(next()?),
    })
}

/// The merge that the region is waiting for, if any.
pub fn merge(kv: &KvEngine, id: RegionId) -> Result<Option<Merge>, StoreError> {
    let stored = kv.get(Cf::Meta, &key(MERGE_PREFIX, id))?;
    stored.map(|stored| decode_merge(id, &stored)).transpose()
}

/// The local regions that are waiting to be merged into `target`.
pub fn sources_of(kv: &KvEngine, target: RegionId) -> Result<Vec<RegionId>, StoreError> {
    let mut sources = Vec::new();
    for (id, stored) in records(kv, MERGE_PREFIX)? {
        if decode_merge(id, &stored)?.into == target {
            sources.push(id);
        }
    }
    Ok(sources)
}

/// Deletes all remaining records of a region whose peer has been removed.
pub fn delete_tombstone(batch: &mut KvBatch, id: RegionId) {
    for prefix in [REGION_PREFIX, INSTALLED_PREFIX, DESCRIPTOR_INDEX_PREFIX] {
        batch.delete(Cf::Meta, &key(prefix, id));
    }
}

/// Records that the tombstones of this peer, and of those with lower ids, may have been deleted.
pub fn put_collected(batch: &mut KvBatch, peer: PeerId) {
    let mut stored = vec![FORMAT];
    stored.put_u64(peer.0);
    batch.put(Cf::Meta, COLLECTED_KEY, &stored);
}

/// The highest id of a peer whose tombstone was collected, or zero if there is none.
pub fn collected(kv: &KvEngine) -> Result<PeerId, StoreError> {
    let Some(stored) = kv.get(Cf::Meta, COLLECTED_KEY)? else { return Ok(PeerId(0)) };
    decode_number("the record of collected tombstones", &stored).map(PeerId)
}

/// Records that this batch removes versions up to `safe_point`. Each applier has its own record,
/// because the batches of two appliers may be written in either order.
pub(crate) fn put_safe_point(batch: &mut KvBatch, applier: usize, safe_point: Timestamp) {
    let mut stored = vec![FORMAT];
    stored.put_u64(safe_point.0);
    batch.put(Cf::Meta, &key(SAFE_POINT_PREFIX, RegionId(applier as u64)), &stored);
}

/// The highest safe point for which versions were removed, or zero if there is none.
pub(crate) fn safe_point(kv: &KvEngine) -> Result<Timestamp, StoreError> {
    records(kv, SAFE_POINT_PREFIX)?.iter().try_fold(Timestamp::ZERO, |highest, (_, stored)| {
        Ok(highest.max(Timestamp(decode_number("the record of the GC safe point", stored)?)))
    })
}

fn decode_number(what: &str, stored: &[u8]) -> Result<u64, StoreError> {
    let number = stored.strip_prefix(&[FORMAT]).and_then(|number| number.try_into().ok());
    number
        .map(u64::from_be_bytes)
        .ok_or_else(|| StoreError::Corrupt { what: what.into(), why: "it is malformed".into() })
}

pub fn region_state(kv: &KvEngine, id: RegionId) -> Result<Option<RegionState>, StoreError> {
    let stored = kv.get(Cf::Meta, &key(REGION_PREFIX, id))?;
    stored.map(|stored| RegionState::decode(id, &stored)).transpose()
}

/// The region's state that would survive a crash now.
pub fn durable_region_state(
    kv: &KvEngine,
    id: RegionId,
) -> Result<Option<RegionState>, StoreError> {
    let stored = kv.get_durable(Cf::Meta, &key(REGION_PREFIX, id))?;
    stored.map(|stored| RegionState::decode(id, &stored)).transpose()
}

/// The applied index as of a view of the engine.
pub fn applied_in(kv: &KvSnapshot, id: RegionId) -> Result<Option<Applied>, StoreError> {
    let stored = kv.get(Cf::Meta, &key(APPLY_PREFIX, id))?;
    stored.map(|stored| Applied::decode(id, &stored)).transpose()
}

pub fn applied(kv: &KvEngine, id: RegionId) -> Result<Option<Applied>, StoreError> {
    let stored = kv.get(Cf::Meta, &key(APPLY_PREFIX, id))?;
    stored.map(|stored| Applied::decode(id, &stored)).transpose()
}

/// Every region that this store holds or has held.
pub fn region_states(kv: &KvEngine) -> Result<Vec<(RegionId, RegionState)>, StoreError> {
    let stored = records(kv, REGION_PREFIX)?.into_iter();
    stored.map(|(id, stored)| Ok((id, RegionState::decode(id, &stored)?))).collect()
}

/// All records of one kind.
fn records(kv: &KvEngine, prefix: u8) -> Result<Vec<(RegionId, Vec<u8>)>, StoreError> {
    let mut found = Vec::new();
    let mut iter = kv.snapshot().iter(Cf::Meta, &[prefix], Some(&[prefix + 1]));
    iter.seek_to_first();
    while iter.valid()? {
        let id: [u8; 8] = iter
            .key()
            .get(1..)
            .and_then(|id| id.try_into().ok())
            .ok_or_else(|| corrupt("record", RegionId(0), "its key is malformed"))?;
        found.push((RegionId(u64::from_be_bytes(id)), iter.value().to_vec()));
        iter.next();
    }
    Ok(found)
}

/// A group's record in the log, and the end of that log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftState {
    /// The peer to which this state belongs. A store may hold successive peers of a region, and one
    /// peer's promises must be neither forgotten nor attributed to another.
    pub peer: PeerId,
    /// On disk, the commit index is the one recorded with the last append.
    pub hard_state: HardState,
    /// The last entry of the prefix that is no longer in the log.
    pub truncated: (LogIndex, Term),
    /// The last entry, or the end of the truncated prefix. It is not in the record, which would
    /// otherwise have to be written with every append.
    pub last: LogIndex,
}

impl RaftState {
    /// The initial state of a region's first replicas.
    pub fn initial(peer: PeerId) -> Self {
        RaftState {
            peer,
            hard_state: HardState {
                term: Term(INITIAL_TERM),
                vote: None,
                commit: LogIndex(INITIAL_INDEX),
            },
            truncated: (LogIndex(INITIAL_INDEX), Term(INITIAL_TERM)),
            last: LogIndex(INITIAL_INDEX),
        }
    }

    /// The initial state of a replica that has yet to receive its data.
    pub fn empty(peer: PeerId) -> Self {
        RaftState {
            peer,
            hard_state: HardState { term: Term(0), vote: None, commit: LogIndex(0) },
            truncated: (LogIndex(0), Term(0)),
            last: LogIndex(0),
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(1 + 6 * 8);
        out.push(RAFT_FORMAT);
        for field in [
            self.peer.0,
            self.hard_state.term.0,
            self.hard_state.vote.map_or(0, |peer| peer.0),
            self.hard_state.commit.0,
            self.truncated.0.0,
            self.truncated.1.0,
        ] {
            out.put_u64(field);
        }
        out
    }

    /// Decodes the record. `last_entry` is the index of the log's last entry, and the commit index
    /// stored with it.
    fn decode(
        id: RegionId,
        mut stored: &[u8],
        last_entry: Option<(LogIndex, LogIndex)>,
    ) -> Result<Self, StoreError> {
        const WHAT: &str = "Raft state";
        check_format(WHAT, id, &mut stored, RAFT_FORMAT)?;
        let (last_entry, commit) = last_entry.unwrap_or_default();
        let mut next = || stored.try_get_u64().map_err(|e| corrupt(WHAT, id, e));
        let peer = PeerId(next()?);
        let term = Term(next()?);
        let vote = next()?;
        let hard_state = HardState {
            term,
            vote: (vote != 0).then_some(PeerId(vote)),
            commit: LogIndex(next()?).max(commit),
        };
        let truncated = (LogIndex(next()?), Term(next()?));
        let last = last_entry.max(truncated.0);
        Ok(RaftState { peer, hard_state, truncated, last })
    }
}

pub fn raft_state(log: &LogEngine, id: RegionId) -> Result<Option<RaftState>, StoreError> {
    let Some(stored) = log.state(id.0)? else { return Ok(None) };
    let last_entry = match log.last_entry(id.0)? {
        Some((index, stored)) => {
            let (_, commit) = decode_logged(id, index, stored)?;
            Some((LogIndex(index), commit))
        }
        None => None,
    };
    RaftState::decode(id, &stored, last_entry).map(Some)
}

/// Appends an entry to `out` in its stored form: its term, the commit index at the time of writing,
/// and its payload.
pub fn encode_entry(entry: &Entry, commit: LogIndex, out: &mut Vec<u8>) {
    out.put_u64(entry.term.0);
    out.put_u64(commit.0);
    entry.payload.encode(out);
}

pub fn decode_entry(id: RegionId, index: u64, stored: Bytes) -> Result<Entry, StoreError> {
    decode_logged(id, index, stored).map(|(entry, _)| entry)
}

fn decode_logged(
    id: RegionId,
    index: u64,
    mut stored: Bytes,
) -> Result<(Entry, LogIndex), StoreError> {
    let corrupt =
        |why: String| StoreError::Corrupt { what: format!("entry {index} of region {id}"), why };
    let mut next = || stored.try_get_u64().map_err(|e| corrupt(e.to_string()));
    let (term, commit) = (Term(next()?), LogIndex(next()?));
    let payload = Payload::decode(stored).map_err(|e| corrupt(e.to_string()))?;
    Ok((Entry { term, index: LogIndex(index), payload }, commit))
}

/// Durably writes the first replica of a new region on `store`, in both engines. It is used to
/// bootstrap a cluster and a placement group.
///
/// # Errors
/// When the disk fails, or the region has no peer on the store.
pub fn bootstrap_region(
    kv: &KvEngine,
    log: &LogEngine,
    store: StoreId,
    region: &Region,
) -> Result<(), StoreError> {
    let id = region.id;
    let me = region.peer_on(store).ok_or_else(|| {
        corrupt("first descriptor", id, format!("it has no peer on store {store}"))
    })?;
    let mut entries = LogBatch::new();
    entries.put_state(id.0, &RaftState::initial(me.id).encode());
    log.write(&entries)?;
    let mut batch = KvBatch::new();
    put_region(&mut batch, id, &RegionState::Normal(region.clone()));
    put_applied(&mut batch, id, Applied::INITIAL);
    kv.write(&batch)?;
    kv.persist()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn region_states_read_back_as_written() {
        let range = KeyRange::new(Bytes::new(), Some(Bytes::from_static(b"m"))).unwrap();
        let region = Region { range, ..Region::uninitialized(RegionId(7)) };
        for state in [
            RegionState::Normal(region.clone()),
            RegionState::Tombstone {
                region,
                peer: PeerId(3),
                applied: Applied { index: LogIndex(9), term: Term(7) },
            },
        ] {
            assert_eq!(RegionState::decode(RegionId(7), &state.encode()).unwrap(), state);
        }
    }

    #[test]
    fn a_region_with_witnesses_has_a_format_that_older_releases_refuse() {
        let region = |witness| {
            let me =
                esker_model::Peer { witness, ..esker_model::Peer::voter(PeerId(3), StoreId(1)) };
            Region { peers: vec![me], ..Region::uninitialized(RegionId(7)) }
        };
        for (witness, format) in [(false, FORMAT), (true, WITNESS_FORMAT)] {
            let state = RegionState::Normal(region(witness));
            let stored = state.encode();
            assert_eq!(stored[0], format);
            assert_eq!(RegionState::decode(RegionId(7), &stored).unwrap(), state);
        }
    }

    #[test]
    fn a_record_of_another_format_is_refused_by_name() {
        let initial = RaftState::initial(PeerId(3));
        let mut stored = initial.encode();
        let decode = |stored: &[u8]| RaftState::decode(RegionId(7), stored, None);
        assert_eq!(decode(&stored).unwrap(), initial);
        stored[0] = 9;
        let error = decode(&stored).unwrap_err().to_string();
        assert!(error.contains("Raft state of region 7 has format 9"), "{error}");
        let error = decode(&stored[..1]).unwrap_err().to_string();
        assert!(error.contains("format 9"), "{error}");
        let error = decode(&[RAFT_FORMAT, 0]).unwrap_err().to_string();
        assert!(error.contains("damaged"), "{error}");
    }
}
