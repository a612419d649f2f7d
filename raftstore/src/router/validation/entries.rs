//! Validation of an append's entries: the apply worker must be able to apply each one.
//!
//! Once an entry is in the log, every later start of the store applies it. An entry that the apply
//! worker cannot read would stop the store, and stop it again at each restart. So each entry is
//! decoded an extra time here, before it reaches the log.

use std::ops::RangeInclusive;

use bytes::Bytes;
use esker_model::limits::{MAX_COMMAND_BYTES, MAX_ID, MAX_PEERS, MAX_SPLIT_KEYS};
use esker_model::{Epoch, PeerChange, Region};
use esker_raft::{ConfChange, Entries, Entry, LeaveJoint, LogIndex, Payload};

use super::{ValidationError, check_bound, check_key};
use crate::command::{Body, Command, CommandError, Keys, MergeStep, Mutation, PlainWrite, Split};
use crate::message::Admin;
use crate::region::conf_change;

/// The maximum size of an entry's command: the largest that a client may send, plus its encoding
/// overhead.
const MAX_ENTRY_BYTES: usize = MAX_COMMAND_BYTES + (1 << 20);

const IDS: RangeInclusive<u64> = 1..=MAX_ID;

/// The span of the keys in the entries of one message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeySpan(Option<Keyed>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Keyed {
    /// The lowest and the highest region version at which the entries were proposed.
    versions: (u64, u64),
    lowest: Bytes,
    highest: Bytes,
    /// The highest end of a key range. It is exclusive, unlike `highest`.
    end: Bytes,
    /// Whether any of the ranges is unbounded.
    is_open: bool,
}

impl KeySpan {
    /// Validates all entries, and returns the span of their keys.
    ///
    /// # Errors
    /// If an entry cannot be applied.
    pub(super) fn of(entries: &Entries) -> Result<KeySpan, ValidationError> {
        let mut span = KeySpan::default();
        for entry in entries {
            check_entry(entry, &mut span).map_err(|fault| match fault {
                fault @ (ValidationError::Format { .. } | ValidationError::Entry { .. }) => fault,
                fault => ValidationError::Entry { index: entry.index, why: fault.to_string() },
            })?;
        }
        Ok(span)
    }

    /// Whether all keys lie in `region`. That can be decided only if all entries have its current
    /// version, and otherwise the result is true: older entries are skipped at apply anyway, and at
    /// a later version the region may be larger.
    pub(crate) fn lies_in(&self, region: &Region) -> bool {
        let Some(keys) = &self.0 else { return true };
        let version = region.epoch.version;
        if !region.is_initialized() || keys.versions != (version, version) {
            return true;
        }
        let range = &region.range;
        keys.lowest >= *range.start()
            && match range.end() {
                None => true,
                Some(end) => !keys.is_open && keys.highest < *end && keys.end <= *end,
            }
    }

    fn take(&mut self, version: u64, touched: Keys<'_>) {
        let lowest = match touched {
            Keys::One(key) => key,
            Keys::Range(range) => range.start(),
        };
        let keys = self.0.get_or_insert_with(|| Keyed {
            versions: (version, version),
            lowest: lowest.clone(),
            highest: Bytes::new(),
            end: Bytes::new(),
            is_open: false,
        });
        let (oldest, newest) = keys.versions;
        keys.versions = (oldest.min(version), newest.max(version));
        if *lowest < keys.lowest {
            keys.lowest = lowest.clone();
        }
        match touched {
            Keys::One(key) if *key > keys.highest => keys.highest = key.clone(),
            Keys::One(_) => {}
            Keys::Range(range) => match range.end() {
                None => keys.is_open = true,
                Some(end) if *end > keys.end => keys.end = end.clone(),
                Some(_) => {}
            },
        }
    }
}

fn check_entry(entry: &Entry, span: &mut KeySpan) -> Result<(), ValidationError> {
    match &entry.payload {
        Payload::Noop => Ok(()),
        Payload::Command(command) => {
            check_size(command)?;
            if let Some(write) = PlainWrite::of(command) {
                return check_plain(command, &write, span);
            }
            let Command { epoch, body } = decode(entry.index, command)?;
            match body {
                Body::Write(write) => check_mutations(epoch, &write.mutations, span),
                Body::Split(split) => {
                    check_split(&split)?;
                    for key in &split.keys {
                        span.take(epoch.version, Keys::One(key));
                    }
                    Ok(())
                }
                Body::Compact { index, term } => {
                    if index >= entry.index || term > entry.term {
                        return Err(ValidationError::Impossible {
                            what: "end of the log",
                            value: index.0,
                        });
                    }
                    Ok(())
                }
                Body::Checksum => Ok(()),
                Body::Merge(step) => check_merge(&step),
                // This command is valid only as the context of a configuration change.
                Body::ChangePeers(_) => {
                    Err(ValidationError::Missing("kind of command that is known here"))
                }
            }
        }
        Payload::Change(change) => check_change(entry.index, change),
    }
}

fn check_merge(step: &MergeStep) -> Result<(), ValidationError> {
    match step {
        MergeStep::Prepare { into, .. } => check_ids([into.0].into_iter()),
        MergeStep::Commit(source) if !source.is_initialized() || source.in_joint() => {
            Err(ValidationError::Contradiction("the peers of the region that it takes over"))
        }
        MergeStep::Commit(source) => check_ids([source.id.0].into_iter()),
        MergeStep::Refuse | MergeStep::RollBack => Ok(()),
    }
}

fn check_size(command: &[u8]) -> Result<(), ValidationError> {
    if command.len() > MAX_ENTRY_BYTES {
        return Err(ValidationError::TooLarge { size: command.len(), limit: MAX_ENTRY_BYTES });
    }
    Ok(())
}

fn decode(index: LogIndex, command: &Bytes) -> Result<Command, ValidationError> {
    Command::decode(command.clone()).map_err(|error| match error {
        CommandError::Format { found, known } => ValidationError::Format { index, found, known },
        error => ValidationError::Entry { index, why: error.to_string() },
    })
}

fn check_mutations(
    epoch: Epoch,
    mutations: &[Mutation],
    span: &mut KeySpan,
) -> Result<(), ValidationError> {
    for mutation in mutations {
        let keys = mutation.keys();
        if let Keys::One(key) = keys {
            check_written_key(key)?;
        }
        span.take(epoch.version, keys);
    }
    Ok(())
}

/// Validates the keys of the plain write in `stored`, and adds them to `span`.
fn check_plain(
    stored: &Bytes,
    write: &PlainWrite<'_>,
    span: &mut KeySpan,
) -> Result<(), ValidationError> {
    let mut keys = write.keys();
    let Some(first) = keys.next() else { return Ok(()) };
    check_written_key(first)?;
    let (mut lowest, mut highest) = (first, first);
    for key in keys {
        check_written_key(key)?;
        (lowest, highest) = (lowest.min(key), highest.max(key));
    }
    span.take(write.epoch.version, Keys::One(&stored.slice_ref(lowest)));
    if highest != lowest {
        span.take(write.epoch.version, Keys::One(&stored.slice_ref(highest)));
    }
    Ok(())
}

fn check_written_key(key: &[u8]) -> Result<(), ValidationError> {
    if key.is_empty() { Err(ValidationError::Missing("key")) } else { check_key(key) }
}

fn check_split(split: &Split) -> Result<(), ValidationError> {
    let count = split.keys.len();
    if !(1..=MAX_SPLIT_KEYS).contains(&count) || split.regions.len() != count {
        return Err(ValidationError::Impossible { what: "number of parts", value: count as u64 });
    }
    for key in &split.keys {
        check_bound(key)?;
    }
    if split.keys[0].is_empty() || !split.keys.is_sorted_by(|a, b| a < b) {
        return Err(ValidationError::Contradiction("the keys of its split"));
    }
    let peers = split.regions[0].peers.len();
    if !(1..=MAX_PEERS).contains(&peers) || split.regions.iter().any(|new| new.peers.len() != peers)
    {
        return Err(ValidationError::Contradiction("the ids of its new regions"));
    }
    check_ids(split.regions.iter().map(|new| new.id.0))?;
    check_ids(split.regions.iter().flat_map(|new| new.peers.iter().map(|peer| peer.0)))
}

/// Checks that each id is in the valid range, and occurs only once.
fn check_ids(ids: impl Iterator<Item = u64>) -> Result<(), ValidationError> {
    let mut ids: Vec<u64> = ids.collect();
    if let Some(id) = ids.iter().find(|id| !IDS.contains(id)) {
        return Err(ValidationError::Impossible { what: "new id", value: *id });
    }
    ids.sort_unstable();
    match ids.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => {
            Err(ValidationError::Impossible { what: "new id, given twice,", value: pair[0] })
        }
        None => Ok(()),
    }
}

/// Checks that an admin request would produce a command that every store accepts.
///
/// # Errors
/// If the request holds something that no entry may.
pub(crate) fn check_request(admin: &Admin) -> Result<(), ValidationError> {
    match admin {
        Admin::Split { regions, .. } => {
            // The keys are checked later, by the peer, against the region's range.
            check_ids(regions.iter().map(|new| new.id.0))?;
            check_ids(regions.iter().flat_map(|new| new.peers.iter().map(|peer| peer.0)))
        }
        Admin::ChangePeers(changes) => check_peers(changes),
        Admin::Merge { into } => check_ids([into.0].into_iter()),
        Admin::TransferLeader(_) | Admin::EndMerge(_) => Ok(()),
    }
}

fn check_peers(changes: &[PeerChange]) -> Result<(), ValidationError> {
    for change in changes {
        let location = change.location();
        if !IDS.contains(&location.peer.0) || location.store.0 == 0 {
            return Err(ValidationError::Impossible { what: "peer", value: location.peer.0 });
        }
    }
    if changes.len() > MAX_PEERS {
        let value = changes.len() as u64;
        return Err(ValidationError::Impossible { what: "number of changes", value });
    }
    Ok(())
}

/// Whether a split can be applied to `region`. Every replica decides this alike.
pub(crate) fn split_fits(region: &Region, split: &Split) -> bool {
    check_split(split).is_ok()
        && region.range.split_at(&split.keys).is_some()
        && split
            .regions
            .iter()
            .all(|new| new.id != region.id && new.peers.len() == region.peers.len())
}

fn check_change(index: LogIndex, change: &ConfChange) -> Result<(), ValidationError> {
    // Stores always leave joint configurations automatically. With any other mode, the group's
    // configuration could be one that the descriptor cannot express.
    if change.leave != LeaveJoint::Auto {
        return Err(ValidationError::Impossible {
            what: "way out of a joint configuration",
            value: 1,
        });
    }
    if change.steps.is_empty() {
        if !change.context.is_empty() {
            return Err(ValidationError::Contradiction(
                "a change of members and what goes with it",
            ));
        }
        return Ok(());
    }
    check_size(&change.context)?;
    let Body::ChangePeers(changes) = decode(index, &change.context)?.body else {
        return Err(ValidationError::Missing("change of members that is known here"));
    };
    check_peers(&changes)?;
    if conf_change(&changes, Bytes::new()).steps != change.steps {
        return Err(ValidationError::Contradiction("a change of members and what goes with it"));
    }
    Ok(())
}
