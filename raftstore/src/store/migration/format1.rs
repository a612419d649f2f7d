//! The reader of format 1's records. Numbers are big-endian and 8 bytes long, unless a length is
//! given.
//!
//! ```text
//! meta 'r' region   01 00 descriptor                                     a replica
//!                   01 01 index, term, length (2), files, descriptor     a snapshot being installed
//!                   01 02 index, term, descriptor                        a tombstone
//! meta 'a' region   01 index, term                                       what is applied
//! log state         01 term, vote, commit, truncated index and term, last index
//! log entry         term, payload
//! ```

use std::collections::BTreeMap;

use bytes::{Buf as _, Bytes};
use esker_engine::{Cf, KvEngine, LogEngine};
use esker_model::{Region, RegionId};
use esker_raft::{Entry, HardState, LogIndex, Payload, PeerId, Term};
use esker_rpc::proto::esker::command::{RaftCommand, mutation::Kind};
use esker_rpc::proto::metapb;
use prost::Message as _;

use crate::command::Command;
use crate::error::StoreError;
use crate::state::{Applied, RaftState};

/// The column families that held raw keys and now belong to transactions, each with the family to
/// which its raw keys move.
pub(super) const RAW_FAMILIES: [(Cf, Cf); 2] = [(Cf::Lock, Cf::RawLock), (Cf::Write, Cf::RawWrite)];

const FORMAT: u8 = 1;

type Malformed = Box<dyn std::error::Error>;

/// A region's state in format 1.
pub(super) enum OldRegion {
    Normal(Region),
    Installing { region: Region, applied: Applied, files: String },
    Tombstone { region: Region, applied: Applied },
}

fn corrupt(what: &str, id: RegionId) -> impl Fn(Malformed) -> StoreError + '_ {
    move |why| StoreError::Corrupt { what: format!("{what} of region {id}"), why: why.to_string() }
}

fn without_format(stored: &[u8]) -> Result<&[u8], Malformed> {
    Ok(stored.strip_prefix(&[FORMAT]).ok_or("it is not a record of format 1")?)
}

fn read_applied(stored: &mut &[u8]) -> Result<Applied, Malformed> {
    Ok(Applied { index: LogIndex(stored.try_get_u64()?), term: Term(stored.try_get_u64()?) })
}

fn read_descriptor(stored: &[u8]) -> Result<Region, Malformed> {
    let mut region = metapb::Region::decode(stored)?;
    region.region_epoch.get_or_insert_default();
    Ok(Region::try_from(region)?)
}

fn read_region(stored: &[u8]) -> Result<OldRegion, Malformed> {
    let mut stored = without_format(stored)?;
    match stored.try_get_u8()? {
        0 => Ok(OldRegion::Normal(read_descriptor(stored)?)),
        1 => {
            let applied = read_applied(&mut stored)?;
            let length = usize::from(stored.try_get_u16()?);
            let (files, descriptor) = stored.split_at_checked(length).ok_or("it is truncated")?;
            let files = std::str::from_utf8(files)?.to_owned();
            Ok(OldRegion::Installing { region: read_descriptor(descriptor)?, applied, files })
        }
        2 => {
            let applied = read_applied(&mut stored)?;
            Ok(OldRegion::Tombstone { region: read_descriptor(stored)?, applied })
        }
        kind => Err(format!("unknown state {kind}").into()),
    }
}

/// Every region that the store holds or has held.
pub(super) fn regions(kv: &KvEngine) -> Result<Vec<(RegionId, OldRegion)>, StoreError> {
    let mut regions = Vec::new();
    let mut records = kv.snapshot().iter(Cf::Meta, b"r", Some(b"s"));
    records.seek_to_first();
    while records.valid()? {
        let id = RegionId(records.key()[1..].try_into().map_or(0, u64::from_be_bytes));
        regions.push((id, read_region(records.value()).map_err(corrupt("the descriptor", id))?));
        records.next();
    }
    Ok(regions)
}

pub(super) fn applied(kv: &KvEngine, id: RegionId) -> Result<Applied, StoreError> {
    let stored = kv.get(Cf::Meta, &[&b"a"[..], &id.0.to_be_bytes()].concat())?;
    let read = || read_applied(&mut without_format(stored.as_deref().ok_or("it is missing")?)?);
    read().map_err(corrupt("the applied index", id))
}

fn read_raft_state(stored: &[u8]) -> Result<RaftState, Malformed> {
    let mut stored = without_format(stored)?;
    let mut next = || stored.try_get_u64();
    let (term, vote, commit) = (Term(next()?), next()?, LogIndex(next()?));
    Ok(RaftState {
        peer: PeerId(0),
        hard_state: HardState { term, vote: (vote != 0).then_some(PeerId(vote)), commit },
        truncated: (LogIndex(next()?), Term(next()?)),
        last: LogIndex(next()?),
    })
}

/// The state of every group. Format 1 did not record the peer, which is 0 here.
pub(super) fn raft_states(log: &LogEngine) -> Result<BTreeMap<RegionId, RaftState>, StoreError> {
    let mut states = Vec::new();
    log.states(|group, stored| {
        let id = RegionId(group);
        let state = read_raft_state(stored).map_err(corrupt("the Raft state", id));
        states.push(state.map(|state| (id, state)));
    })?;
    states.into_iter().collect()
}

/// Reads an entry, and readdresses its command to the current column families.
pub(super) fn entry(id: RegionId, index: LogIndex, stored: Bytes) -> Result<Entry, StoreError> {
    read_entry(index, stored).map_err(|why| corrupt(&format!("entry {index}"), id)(why))
}

fn read_entry(index: LogIndex, mut stored: Bytes) -> Result<Entry, Malformed> {
    let term = Term(stored.try_get_u64()?);
    let payload = match Payload::decode(stored)? {
        Payload::Command(command) => Payload::Command(readdress(command)?),
        other => other,
    };
    Ok(Entry { term, index, payload })
}

fn readdress(stored: Bytes) -> Result<Bytes, Malformed> {
    let mut command = RaftCommand::decode(stored)?;
    for mutation in &mut command.mutations {
        let family = match &mut mutation.kind {
            Some(Kind::Put(put)) => &mut put.cf,
            Some(Kind::Delete(delete)) => &mut delete.cf,
            Some(Kind::DeleteRange(range)) => &mut range.cf,
            Some(Kind::Cas(swap)) => &mut swap.cf,
            Some(Kind::Collected(_)) | None => return Err("it has an unknown mutation".into()),
        };
        let old = Cf::from_number(*family);
        if let Some((_, to)) = RAW_FAMILIES.iter().find(|(from, _)| Some(*from) == old) {
            *family = to.number().into();
        }
    }
    let converted = Bytes::from(command.encode_to_vec());
    // Detect an entry that cannot be applied now, while the old directory is still intact.
    Command::decode(converted.clone())?;
    Ok(converted)
}
