//! Commands: the content of a region's log entries, as types and in its encoded form.
//!
//! Entries outlive a process and travel between stores of different versions, so `command.proto`
//! defines their encoding. [`Command::decode`] reads any entry, and `plain` reads the common ones
//! in place. Every decoded command can be applied: each mutation has a known kind and column
//! family, each tag refers to existing mutations, and the epoch is present.

mod plain;

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::{
    Epoch, KeyRange, LogIndex, NewRegion, Peer, PeerChange, PeerId, PeerLocation, Region, RegionId,
    Role, Term, Timestamp,
};
use esker_mutants::bug;
use esker_rpc::convert::{self, Malformed, end_key};
use esker_rpc::proto::esker::command as wire;
use esker_rpc::proto::esker::command::{admin_command, merge_step, mutation};
use prost::Message as _;

pub use esker_rpc::proto::esker::command::TaggedCommand;
pub(crate) use plain::PlainWrite;

/// The basic format of entries.
const FORMAT: u32 = 1;
/// The format of entries with tagged commands. A store that does not know tags must not apply them.
const TAGGED_FORMAT: u32 = 2;
/// The format of entries that add a witness. A store that does not know witnesses would mistake it
/// for a replica with data.
const WITNESS_FORMAT: u32 = 3;

/// One change to a region's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mutation {
    Put {
        cf: Cf,
        key: Bytes,
        value: Bytes,
    },
    Delete {
        cf: Cf,
        key: Bytes,
    },
    DeleteRange {
        cf: Cf,
        range: KeyRange,
    },
    /// Always the only mutation in its entry.
    CompareAndSwap(CompareAndSwap),
    /// Changes no data, but announces a garbage collection. The following mutations remove
    /// versions, including some of this key, that only a read before the safe point could see. So
    /// every replica learns the safe point before it loses them: see
    /// [`ReadDelegates::collected`](crate::ReadDelegates::collected).
    Collected {
        key: Bytes,
        safe_point: Timestamp,
    },
}

/// A change of one raw value that depends on its current value. It is decided at apply, and nothing
/// in it depends on a local clock, so every replica decides alike.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompareAndSwap {
    pub cf: Cf,
    pub key: Bytes,
    /// The expected live value. `None` means that there must be none.
    pub expected: Option<Bytes>,
    pub then: Swap,
    /// The leader's time in seconds since 1970, by which every replica judges whether the current
    /// value has expired.
    pub now_s: u64,
}

/// The action of a compare-and-swap whose comparison succeeds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Swap {
    Put {
        value: Bytes,
        /// Seconds since 1970.
        expires_at: Option<u64>,
    },
    Delete,
}

impl Mutation {
    /// The total size of its keys and values.
    pub fn bytes(&self) -> usize {
        match self {
            Mutation::Put { key, value, .. } => key.len() + value.len(),
            Mutation::Delete { key, .. } | Mutation::Collected { key, .. } => key.len(),
            Mutation::DeleteRange { range, .. } => {
                range.start().len() + range.end().map_or(0, Bytes::len)
            }
            Mutation::CompareAndSwap(swap) => {
                let value = match &swap.then {
                    Swap::Put { value, .. } => value.len(),
                    Swap::Delete => 0,
                };
                swap.key.len() + swap.expected.as_ref().map_or(0, Bytes::len) + value
            }
        }
    }

    /// Replaces the mutation's keys by copies. A key is usually a slice of the message that it
    /// arrived in, which may be a large batch, and a waiting write must not pin that message.
    /// Values are not copied: they either make up most of their message, or were newly encoded for
    /// storage.
    #[must_use]
    pub fn with_own_keys(mut self) -> Mutation {
        match &mut self {
            Mutation::Put { key, .. }
            | Mutation::Delete { key, .. }
            | Mutation::Collected { key, .. }
            | Mutation::CompareAndSwap(CompareAndSwap { key, .. }) => {
                *key = Bytes::copy_from_slice(key);
            }
            Mutation::DeleteRange { range, .. } => *range = range.detached(),
        }
        self
    }

    pub fn is_swap(&self) -> bool {
        matches!(self, Mutation::CompareAndSwap(_))
    }

    /// Whether the mutation may increase the store's data. Mutations that only delete are accepted
    /// on a full disk.
    pub fn adds_data(&self) -> bool {
        match self {
            Mutation::Put { .. } => true,
            Mutation::CompareAndSwap(swap) => matches!(swap.then, Swap::Put { .. }),
            Mutation::Delete { .. } | Mutation::DeleteRange { .. } | Mutation::Collected { .. } => {
                false
            }
        }
    }

    /// Whether all keys that it touches are in the range.
    pub fn lies_in(&self, region: &KeyRange) -> bool {
        match self.keys() {
            Keys::One(key) => region.contains(key),
            Keys::Range(range) => region.contains_range(range),
        }
    }

    /// The keys that it touches.
    pub fn keys(&self) -> Keys<'_> {
        match self {
            Mutation::Put { key, .. }
            | Mutation::Delete { key, .. }
            | Mutation::Collected { key, .. } => Keys::One(key),
            Mutation::CompareAndSwap(swap) => Keys::One(&swap.key),
            Mutation::DeleteRange { range, .. } => Keys::Range(range),
        }
    }
}

/// A borrowed [`Mutation`]. Its bytes belong to an owned mutation, or to an entry.
#[derive(Clone, Copy)]
pub(crate) enum MutationRef<'a> {
    Put { cf: Cf, key: &'a [u8], value: &'a [u8] },
    Delete { cf: Cf, key: &'a [u8] },
    DeleteRange { cf: Cf, range: &'a KeyRange },
    CompareAndSwap(&'a CompareAndSwap),
    Collected { safe_point: Timestamp },
}

impl<'a> From<&'a Mutation> for MutationRef<'a> {
    fn from(mutation: &'a Mutation) -> Self {
        match *mutation {
            Mutation::Put { cf, ref key, ref value } => MutationRef::Put { cf, key, value },
            Mutation::Delete { cf, ref key } => MutationRef::Delete { cf, key },
            Mutation::DeleteRange { cf, ref range } => MutationRef::DeleteRange { cf, range },
            Mutation::CompareAndSwap(ref swap) => MutationRef::CompareAndSwap(swap),
            Mutation::Collected { safe_point, .. } => MutationRef::Collected { safe_point },
        }
    }
}

/// The keys that a mutation touches.
#[derive(Clone, Copy, Debug)]
pub enum Keys<'a> {
    One(&'a Bytes),
    Range(&'a KeyRange),
}

/// The payload of one log entry.
#[derive(Clone, Debug, PartialEq)]
pub struct Command {
    /// The region's epoch at proposal. If it no longer matches at apply, every replica skips the
    /// command.
    pub epoch: Epoch,
    pub body: Body,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Body {
    /// A batch of client commands.
    Write(Write),
    Split(Split),
    /// The log up to and including this entry may be dropped.
    Compact {
        index: LogIndex,
        term: Term,
    },
    /// Carried in the context of a Raft configuration change.
    ChangePeers(Vec<PeerChange>),
    Merge(MergeStep),
    /// Every replica computes the checksum of its data as of this entry: see `consistency.rs`.
    Checksum,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Write {
    pub mutations: Vec<Mutation>,
    /// The tags of the commands that have one, in the order of their mutations.
    pub tagged: Vec<TaggedCommand>,
    /// The leader's time in seconds since 1970, by which every replica expires old tags. It is set
    /// only if there are tagged commands.
    pub now_s: u64,
}

/// Splits a region at `keys` into one region more than there are keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Split {
    pub keys: Vec<Bytes>,
    /// One new region for each key.
    pub regions: Vec<NewRegion>,
    /// Whether the old region keeps the rightmost part, rather than the leftmost.
    pub right_derive: bool,
}

/// One step of the merge of a region into a neighbour: see `merge.rs`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MergeStep {
    /// Prepares the source to be merged into this neighbour, which is at this epoch.
    Prepare { into: RegionId, epoch: Epoch },
    /// The target takes over the range of this source.
    Commit(Region),
    /// The target refuses the merge.
    Refuse,
    /// The source abandons the merge, and serves requests again.
    RollBack,
}

/// Why an entry's bytes are not a valid command.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    #[error("it has format {found}, and this version reads format {known}")]
    Format { found: u32, known: u32 },
    #[error("{0}")]
    Decode(String),
    #[error("{0}")]
    Malformed(#[from] Malformed),
    #[error("it has no {0}")]
    Missing(&'static str),
    #[error("its column family cannot be {0}")]
    Family(u32),
    #[error("{0} contradict each other")]
    Contradiction(&'static str),
    #[error("{0}")]
    Tags(&'static str),
}

fn family(number: u32) -> Result<Cf, CommandError> {
    Cf::from_number(number).filter(|cf| *cf != Cf::Meta).ok_or(CommandError::Family(number))
}

impl TryFrom<wire::Mutation> for Mutation {
    type Error = CommandError;

    fn try_from(message: wire::Mutation) -> Result<Mutation, CommandError> {
        let kind =
            message.kind.ok_or(CommandError::Missing("kind of change that is known here"))?;
        Ok(match kind {
            mutation::Kind::Put(put) => {
                Mutation::Put { cf: family(put.cf)?, key: put.key, value: put.value }
            }
            mutation::Kind::Delete(delete) => {
                Mutation::Delete { cf: family(delete.cf)?, key: delete.key }
            }
            mutation::Kind::DeleteRange(range) => Mutation::DeleteRange {
                cf: family(range.cf)?,
                range: convert::key_range(range.start, range.end)?,
            },
            mutation::Kind::Collected(wire::Collected { key, safe_point }) => {
                Mutation::Collected { key, safe_point: Timestamp(safe_point) }
            }
            mutation::Kind::Cas(cas) => Mutation::CompareAndSwap(CompareAndSwap {
                cf: family(cas.cf)?,
                key: cas.key,
                expected: (!cas.expect_absent).then_some(cas.expected),
                then: if cas.delete {
                    Swap::Delete
                } else {
                    Swap::Put {
                        value: cas.value,
                        expires_at: Some(cas.expire_at_s).filter(|at| *at != 0),
                    }
                },
                now_s: cas.now_s,
            }),
        })
    }
}

impl From<Mutation> for wire::Mutation {
    fn from(mutation: Mutation) -> Self {
        let number = |cf: Cf| u32::from(cf.number());
        let kind = match mutation {
            Mutation::Put { cf, key, value } => {
                mutation::Kind::Put(wire::Put { cf: number(cf), key, value })
            }
            Mutation::Delete { cf, key } => {
                mutation::Kind::Delete(wire::Delete { cf: number(cf), key })
            }
            Mutation::DeleteRange { cf, range } => mutation::Kind::DeleteRange(wire::DeleteRange {
                cf: number(cf),
                start: range.start().clone(),
                end: end_key(&range),
            }),
            Mutation::Collected { key, safe_point } => {
                mutation::Kind::Collected(wire::Collected { key, safe_point: safe_point.0 })
            }
            Mutation::CompareAndSwap(swap) => {
                let (delete, value, expires_at) = match swap.then {
                    Swap::Put { value, expires_at } => (false, value, expires_at),
                    Swap::Delete => (true, Bytes::new(), None),
                };
                mutation::Kind::Cas(wire::CompareAndSwap {
                    cf: number(swap.cf),
                    key: swap.key,
                    expect_absent: swap.expected.is_none(),
                    expected: swap.expected.unwrap_or_default(),
                    value,
                    delete,
                    expire_at_s: expires_at.unwrap_or(0),
                    now_s: swap.now_s,
                })
            }
        };
        wire::Mutation { kind: Some(kind) }
    }
}

/// Decodes a peer change. The numbers are those of `ConfChangeType` on the wire.
fn change_from(change: wire::ChangePeer) -> Result<PeerChange, CommandError> {
    let peer = change.peer.ok_or(CommandError::Missing("peer to change"))?;
    let peer = Peer::try_from(peer)?;
    let location = PeerLocation::from(&peer);
    match change.kind {
        0 if peer.witness => Ok(PeerChange::AddWitness(location)),
        _ if peer.witness => Err(CommandError::Contradiction("a witness and its new role")),
        0 => Ok(PeerChange::AddVoter(location)),
        1 => Ok(PeerChange::Remove(location)),
        2 => Ok(PeerChange::AddLearner(location)),
        _ => Err(CommandError::Missing("kind of change that is known here")),
    }
}

fn change_message(change: PeerChange) -> wire::ChangePeer {
    let (kind, role) = match change {
        PeerChange::AddVoter(_) | PeerChange::AddWitness(_) => (0, Role::Voter),
        PeerChange::Remove(_) => (1, Role::Voter),
        PeerChange::AddLearner(_) => (2, Role::Learner),
    };
    let witness = matches!(change, PeerChange::AddWitness(_));
    let peer = Peer { witness, ..change.location().with(role) };
    wire::ChangePeer { kind, peer: Some(peer.into()) }
}

/// The format that a command's content requires.
fn format_of(command: &wire::RaftCommand) -> u32 {
    let is_witness =
        |change: &wire::ChangePeer| change.peer.as_ref().is_some_and(|peer| peer.is_witness);
    match command.admin.as_ref().and_then(|admin| admin.kind.as_ref()) {
        Some(admin_command::Kind::Change(change)) if change.changes.iter().any(is_witness) => {
            WITNESS_FORMAT
        }
        _ if command.tagged.is_empty() => FORMAT,
        _ => TAGGED_FORMAT,
    }
}

impl From<MergeStep> for wire::MergeStep {
    fn from(step: MergeStep) -> Self {
        let step = match step {
            MergeStep::Prepare { into, epoch } => merge_step::Step::Prepare(wire::PrepareMerge {
                into_region: into.0,
                into_epoch: Some(epoch.into()),
            }),
            MergeStep::Commit(source) => merge_step::Step::Absorb((&source).into()),
            MergeStep::Refuse => merge_step::Step::Refuse(wire::RefuseMerge {}),
            MergeStep::RollBack => merge_step::Step::RollBack(wire::RollBackMerge {}),
        };
        wire::MergeStep { step: Some(step) }
    }
}

impl TryFrom<wire::MergeStep> for MergeStep {
    type Error = CommandError;

    fn try_from(message: wire::MergeStep) -> Result<MergeStep, CommandError> {
        let step =
            message.step.ok_or(CommandError::Missing("step of a merge that is known here"))?;
        Ok(match step {
            merge_step::Step::Prepare(prepare) => MergeStep::Prepare {
                into: RegionId(prepare.into_region),
                epoch: convert::epoch(prepare.into_epoch)?,
            },
            merge_step::Step::Absorb(source) => MergeStep::Commit(source.try_into()?),
            merge_step::Step::Refuse(_) => MergeStep::Refuse,
            merge_step::Step::RollBack(_) => MergeStep::RollBack,
        })
    }
}

/// Checks that the tagged commands are in order, do not overlap, and refer to existing mutations.
fn check_tagged(
    all: impl Iterator<Item = TaggedCommand>,
    mutations: usize,
) -> Result<(), &'static str> {
    let mut next = 0;
    for tagged in all {
        let (first, count) = (tagged.first as usize, tagged.count as usize);
        if count == 0 || first < next {
            return Err("its tagged commands overlap or are out of order");
        }
        next = first.saturating_add(count);
    }
    if next > mutations {
        return Err("a tagged command has mutations that are not there");
    }
    Ok(())
}

impl Command {
    /// Decodes the payload of an entry.
    ///
    /// # Errors
    /// If the command is malformed, or has an unknown format.
    pub fn decode(stored: Bytes) -> Result<Command, CommandError> {
        let command = wire::RaftCommand::decode(stored)
            .map_err(|error| CommandError::Decode(error.to_string()))?;
        if command.format != format_of(&command) {
            return Err(CommandError::Format { found: command.format, known: WITNESS_FORMAT });
        }
        check_tagged(command.tagged.iter().copied(), command.mutations.len())
            .map_err(CommandError::Tags)?;
        if !command.tagged.is_empty() && command.admin.is_some() {
            return Err(CommandError::Tags("an admin command carries a tag"));
        }
        let epoch = convert::epoch(command.epoch)?;
        if command.checksum && (command.admin.is_some() || !command.mutations.is_empty()) {
            return Err(CommandError::Contradiction("its checksum and the changes beside it"));
        }
        let body = match command.admin {
            _ if command.checksum => Body::Checksum,
            Some(_) if !command.mutations.is_empty() => {
                return Err(CommandError::Contradiction("its changes of data and of the region"));
            }
            Some(admin) => Body::of(admin)?,
            None => {
                let mutations = command.mutations.into_iter().map(Mutation::try_from);
                let mutations: Vec<Mutation> = mutations.collect::<Result<_, _>>()?;
                let holds_swap = mutations.iter().any(Mutation::is_swap);
                bug!(BatchCompareAndSwap, holds_swap = false);
                if mutations.len() > 1 && holds_swap {
                    return Err(CommandError::Contradiction(
                        "a compare-and-swap and the changes beside it",
                    ));
                }
                Body::Write(Write { mutations, tagged: command.tagged, now_s: command.now_s })
            }
        };
        Ok(Command { epoch, body })
    }

    /// Encodes the command as the payload of an entry.
    pub fn encode(self) -> Bytes {
        let mut command =
            wire::RaftCommand { epoch: Some(self.epoch.into()), ..wire::RaftCommand::default() };
        let admin = match self.body {
            Body::Write(write) => {
                command.mutations = write.mutations.into_iter().map(Into::into).collect();
                command.tagged = write.tagged;
                command.now_s = write.now_s;
                None
            }
            Body::Split(split) => Some(admin_command::Kind::Split(wire::Split {
                keys: split.keys,
                regions: split
                    .regions
                    .into_iter()
                    .map(|new| wire::NewRegion {
                        id: new.id.0,
                        peer_ids: new.peers.into_iter().map(|peer| peer.0).collect(),
                    })
                    .collect(),
                right_derive: split.right_derive,
            })),
            Body::Compact { index, term } => Some(admin_command::Kind::Compact(wire::CompactLog {
                index: index.0,
                term: term.0,
            })),
            Body::ChangePeers(changes) => Some(admin_command::Kind::Change(wire::ChangePeers {
                changes: changes.into_iter().map(change_message).collect(),
                leave: false,
            })),
            Body::Merge(step) => Some(admin_command::Kind::Merge(step.into())),
            Body::Checksum => {
                command.checksum = true;
                None
            }
        };
        command.admin = admin.map(|kind| wire::AdminCommand { kind: Some(kind) });
        command.format = format_of(&command);
        command.encode_to_vec().into()
    }
}

impl Body {
    fn of(admin: wire::AdminCommand) -> Result<Body, CommandError> {
        match admin.kind {
            Some(admin_command::Kind::Split(split)) => Ok(Body::Split(Split {
                // Copy the keys, because they become region boundaries, which outlive the entry.
                keys: split.keys.iter().map(|key| Bytes::copy_from_slice(key)).collect(),
                regions: split
                    .regions
                    .into_iter()
                    .map(|new| NewRegion {
                        id: RegionId(new.id),
                        peers: new.peer_ids.into_iter().map(PeerId).collect(),
                    })
                    .collect(),
                right_derive: split.right_derive,
            })),
            Some(admin_command::Kind::Compact(wire::CompactLog { index, term })) => {
                Ok(Body::Compact { index: LogIndex(index), term: Term(term) })
            }
            Some(admin_command::Kind::Change(change)) => {
                let changes = change.changes.into_iter().map(change_from);
                Ok(Body::ChangePeers(changes.collect::<Result<_, _>>()?))
            }
            Some(admin_command::Kind::Merge(step)) => Ok(Body::Merge(step.try_into()?)),
            None => Err(CommandError::Missing("kind of command that is known here")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(text: &'static str) -> Bytes {
        Bytes::from_static(text.as_bytes())
    }

    #[test]
    fn commands_read_back_as_they_were_written() {
        let (cf, key) = (Cf::Default, bytes("k"));
        let range = KeyRange::from(bytes("b"));
        let swap = CompareAndSwap {
            cf,
            key: key.clone(),
            expected: None,
            then: Swap::Put { value: bytes("v"), expires_at: Some(9) },
            now_s: 3,
        };
        let delete =
            CompareAndSwap { expected: Some(bytes("")), then: Swap::Delete, ..swap.clone() };
        let tagged = TaggedCommand { client: 1, sequence: 2, horizon: 3, first: 1, count: 1 };
        let writes = vec![
            Mutation::Put { cf, key: key.clone(), value: bytes("v") },
            Mutation::Delete { cf: Cf::Lock, key: key.clone() },
            Mutation::DeleteRange { cf: Cf::Write, range },
            Mutation::Collected { key: key.clone(), safe_point: Timestamp(9) },
        ];
        let alone =
            |swap| Write { mutations: vec![Mutation::CompareAndSwap(swap)], ..Write::default() };
        let location = PeerLocation { peer: PeerId(4), store: esker_model::StoreId(2) };
        for body in [
            Body::Write(Write::default()),
            Body::Write(Write { mutations: writes.clone(), ..Write::default() }),
            Body::Write(Write { mutations: writes, tagged: vec![tagged], now_s: 7 }),
            Body::Write(alone(swap)),
            Body::Write(alone(delete)),
            Body::Split(Split {
                keys: vec![key],
                regions: vec![NewRegion { id: RegionId(9), peers: vec![PeerId(10)] }],
                right_derive: true,
            }),
            Body::Compact { index: LogIndex(4), term: Term(2) },
            Body::ChangePeers(vec![
                PeerChange::AddVoter(location),
                PeerChange::AddLearner(location),
                PeerChange::Remove(location),
            ]),
            Body::ChangePeers(vec![PeerChange::AddWitness(location), PeerChange::Remove(location)]),
            Body::Merge(MergeStep::Prepare { into: RegionId(9), epoch: Epoch::FIRST }),
            Body::Merge(MergeStep::Commit(Region {
                peers: vec![location.with(Role::Voter)],
                ..Region::uninitialized(RegionId(9))
            })),
            Body::Merge(MergeStep::Refuse),
            Body::Merge(MergeStep::RollBack),
            Body::Checksum,
        ] {
            let command = Command { epoch: Epoch::FIRST, body };
            assert_eq!(Command::decode(command.clone().encode()), Ok(command));
        }
    }

    #[test]
    fn keys_that_live_longer_than_their_message_hold_nothing_of_it() {
        let entry = Command {
            epoch: Epoch::FIRST,
            body: Body::Split(Split {
                keys: vec![bytes("k")],
                regions: vec![NewRegion { id: RegionId(9), peers: vec![PeerId(10)] }],
                right_derive: true,
            }),
        };
        let entry = entry.encode();
        let Ok(Command { body: Body::Split(split), .. }) = Command::decode(entry.clone()) else {
            panic!("it was encoded");
        };
        assert!(!entry.as_ptr_range().contains(&split.keys[0].as_ptr()), "a bound of a region");

        let message = Bytes::from(vec![b'k'; 1000]);
        let (cf, key) = (Cf::Default, message.slice(..10));
        let range = KeyRange::new(key.clone(), Some(message.slice(..20))).expect("a range");
        let (expected, then, now_s) = (None, Swap::Delete, 0);
        for mutation in [
            Mutation::Put { cf, key: key.clone(), value: Bytes::new() },
            Mutation::Delete { cf, key: key.clone() },
            Mutation::DeleteRange { cf, range },
            Mutation::CompareAndSwap(CompareAndSwap { cf, key, expected, then, now_s }),
        ] {
            let own = mutation.clone().with_own_keys();
            assert_eq!(own, mutation);
            let key = match own.keys() {
                Keys::One(key) => key,
                Keys::Range(range) => range.end().expect("it has one"),
            };
            assert!(!message.as_ptr_range().contains(&key.as_ptr()), "{own:?}");
        }
    }

    /// A release without witnesses reads formats 1 and 2, and would turn the witness into a full
    /// voter.
    #[test]
    fn an_entry_that_adds_a_witness_has_a_format_of_its_own() {
        let location = PeerLocation { peer: PeerId(4), store: esker_model::StoreId(2) };
        let of = |change| {
            let body = Body::ChangePeers(vec![change]);
            let entry = Command { epoch: Epoch::FIRST, body }.encode();
            wire::RaftCommand::decode(entry).unwrap()
        };
        assert_eq!(of(PeerChange::AddVoter(location)).format, FORMAT);
        let mut message = of(PeerChange::AddWitness(location));
        assert_eq!(message.format, WITNESS_FORMAT);
        message.format = FORMAT;
        let refused = Command::decode(message.encode_to_vec().into());
        assert_eq!(refused, Err(CommandError::Format { found: FORMAT, known: WITNESS_FORMAT }));
    }

    #[test]
    fn a_mutation_without_a_kind_is_no_command() {
        let message = wire::RaftCommand {
            format: FORMAT,
            epoch: Some(Epoch::FIRST.into()),
            mutations: vec![wire::Mutation { kind: None }],
            ..Default::default()
        };
        let refused = Command::decode(message.encode_to_vec().into());
        assert_eq!(refused, Err(CommandError::Missing("kind of change that is known here")));
        let message = wire::RaftCommand { format: FORMAT, ..Default::default() };
        let refused = Command::decode(message.encode_to_vec().into());
        assert_eq!(refused, Err(CommandError::Malformed(Malformed::Missing("epoch"))));
    }

    #[test]
    fn tags_without_their_mutations_are_refused() {
        let check = |tagged: &[(u32, u32)], mutations| {
            let tag = |&(first, count)| TaggedCommand { first, count, ..TaggedCommand::default() };
            check_tagged(tagged.iter().map(tag), mutations)
        };
        assert_eq!(check(&[(0, 1), (2, 2)], 4), Ok(()));
        for (tagged, mutations) in [
            (&[(0, 2)][..], 1),
            (&[(0, 0)], 1),
            (&[(1, 1), (0, 1)], 2),
            (&[(0, 2), (1, 1)], 3),
            (&[(u32::MAX, u32::MAX)], 1),
        ] {
            assert!(check(tagged, mutations).is_err(), "{tagged:?}");
        }
    }
}
