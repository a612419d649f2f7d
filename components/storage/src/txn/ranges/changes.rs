//! A command's changes to the fragments of its region.
//!
//! A command that holds its region's latch alone may change fragments freely. Any other command only
//! [notes](RangeChanges::finish) that it has committed a put in one. Concurrent commands that do so write
//! the same record.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::{KeyRange, Timestamp};
use esker_mutants::bug;
use esker_raftstore::Mutation;
use esker_raftstore::fragment::Fragment;

use super::locks::Held;
use super::tombstones::Stack;
use crate::StorageError;
use crate::txn::key;
use crate::txn::lock_table::LockTable;
use crate::txn::reader::{Reader, Version};
use crate::txn::record::{Lock, LockKind, Write, WriteKind};

/// A command stops adding tombstones once it has rewritten this much, so that it fits into a log entry.
const MAX_TOMBSTONE_BYTES: usize = 2 << 20;

/// The size of a fragment's mutation, apart from its bounds and its payload.
const FRAGMENT_OVERHEAD_BYTES: usize = 48;

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Unchanged,
    /// Its bounds or its payload have changed, but no row has.
    Rewritten,
    /// It has a new tombstone.
    New,
}

#[derive(Clone)]
struct Piece {
    range: KeyRange,
    payload: Bytes,
    state: State,
}

/// The fragments of one family that the command has read or changed, keyed by their starts. A
/// fragment that is divided keeps a piece under its start, so the view never adds it again.
#[derive(Default)]
struct Layer(BTreeMap<Bytes, Piece>);

impl Layer {
    /// The pieces that overlap a range, in order, and a piece with an empty payload for each gap in it.
    fn pieces(
        &mut self,
        reader: Reader<'_>,
        cf: Cf,
        range: &KeyRange,
    ) -> Result<Vec<Piece>, StorageError> {
        let state = State::Unchanged;
        reader.visit_fragments(cf, range, |fragment| {
            let (range, payload) = (fragment.range(), Bytes::copy_from_slice(fragment.payload));
            self.0.entry(range.start().clone()).or_insert(Piece { range, payload, state });
            Ok(true)
        })?;
        let first = self.0.range::<Bytes, _>(..=range.start()).next_back();
        let first = first.map_or(range.start(), |(start, _)| start);
        let end = range.end().map_or(Bound::Unbounded, Bound::Excluded);
        let known = self.0.range::<Bytes, _>((Bound::Included(first), end));
        let gap = |start, end| {
            KeyRange::new(start, end).ok().map(|range| Piece {
                range,
                payload: Bytes::new(),
                state,
            })
        };
        let (mut pieces, mut reached) = (Vec::new(), Some(range.start().clone()));
        for (start, piece) in known.filter(|(_, piece)| piece.range.overlaps(range)) {
            pieces.extend(reached.and_then(|reached| gap(reached, Some(start.clone()))));
            pieces.push(piece.clone());
            reached = piece.range.end().cloned();
        }
        pieces.extend(reached.and_then(|reached| gap(reached, range.end().cloned())));
        Ok(pieces)
    }

    /// Gives the part of `piece` within `range` another payload.
    fn replace(&mut self, piece: &Piece, range: &KeyRange, payload: Bytes, state: State) {
        let inside = piece.range.intersection(range).expect("the piece overlaps the range");
        let below = KeyRange::new(piece.range.start().clone(), Some(inside.start().clone())).ok();
        let above = inside.end().map(|end| KeyRange::new(end.clone(), piece.range.end().cloned()));
        let kept = if piece.state == State::New { State::New } else { State::Rewritten };
        for range in below.into_iter().chain(above.and_then(Result::ok)) {
            self.insert(Piece { range, payload: piece.payload.clone(), state: kept });
        }
        self.insert(Piece { range: inside, payload, state });
    }

    fn insert(&mut self, piece: Piece) {
        self.0.insert(piece.range.start().clone(), piece);
    }

    /// Offers the payload over a stored key to `change`, and keeps what that returns.
    fn amend(
        &mut self,
        (reader, cf): (Reader<'_>, Cf),
        stored: &[u8],
        change: impl Fn(&[u8]) -> Result<Option<Bytes>, StorageError>,
    ) -> Result<(), StorageError> {
        let mut known = self.0.range_mut::<[u8], _>((Bound::Unbounded, Bound::Included(stored)));
        if let Some((_, piece)) = known.next_back().filter(|(_, it)| it.range.contains(stored)) {
            if let Some(payload) = change(&piece.payload)? {
                piece.payload = payload;
                if piece.state == State::Unchanged {
                    piece.state = State::Rewritten;
                }
            }
        } else if let Some(mut fragments) = reader.fragments(cf) {
            fragments.seek_for(stored);
            if let Some(fragment) = fragments.here()?.filter(|it| it.is_above(stored))
                && let Some(payload) = change(fragment.payload)?
            {
                self.insert(Piece { range: fragment.range(), payload, state: State::Rewritten });
            }
        }
        Ok(())
    }

    /// Adds the mutations of the changed pieces. With `joins`, neighbours that are alike become one.
    fn write(self, cf: Cf, joins: bool, mutations: &mut Vec<Mutation>) {
        let mut changed: Vec<Piece> =
            self.0.into_values().filter(|piece| piece.state != State::Unchanged).collect();
        changed.dedup_by(|next, kept| {
            let is_joined = joins
                && kept.range.end() == Some(next.range.start())
                && (&kept.payload, kept.state) == (&next.payload, next.state);
            if is_joined {
                kept.range = kept.range.spanning(&next.range);
                mutations.push(Mutation::Delete { cf, key: next.range.start().clone() });
            }
            is_joined
        });
        mutations.extend(changed.into_iter().map(|Piece { range, payload, state }| {
            let (start, end) = (range.start(), range.end().map(|end| &end[..]));
            let value = Fragment { start, end, is_new: state == State::New, payload: &payload };
            Mutation::Put { cf, key: start.clone(), value: value.encode().into() }
        }));
    }
}

/// The fragments as one command leaves them.
#[derive(Default)]
pub(in crate::txn) struct RangeChanges {
    locks: Layer,
    tombstones: Layer,
    /// Whether the command holds its region's latch alone.
    is_exclusive: bool,
    tombstone_bytes: usize,
}

impl RangeChanges {
    /// Locks a range in which no other transaction has a range lock. A part that the transaction has
    /// locked already changes only if a deletion replaces a weaker lock.
    pub(super) fn lock(
        &mut self,
        reader: Reader<'_>,
        range: &KeyRange,
        held: Held,
    ) -> Result<(), StorageError> {
        self.is_exclusive = true;
        let (deletes, payload) = (held.lock.kind == LockKind::Delete, held.encode());
        for piece in self.locks.pieces(reader, Cf::RangeLock, range)? {
            let own = Held::decode(piece.range.start(), &piece.payload)?;
            if own.is_none_or(|own| deletes && own.lock.kind != LockKind::Delete) {
                self.locks.replace(&piece, range, payload.clone(), State::Rewritten);
            }
        }
        Ok(())
    }

    /// Releases the transaction's locks within a range.
    pub(super) fn unlock(
        &mut self,
        reader: Reader<'_>,
        range: &KeyRange,
        start_ts: Timestamp,
    ) -> Result<(), StorageError> {
        self.is_exclusive = true;
        for piece in self.locks.pieces(reader, Cf::RangeLock, range)? {
            let held = Held::decode(piece.range.start(), &piece.payload)?;
            if held.is_some_and(|held| held.lock.start_ts == start_ts) {
                self.locks.replace(&piece, range, Bytes::new(), State::Rewritten);
            }
        }
        Ok(())
    }

    /// Deletes a range at `commit_ts`. No put in it is above `floor`. Returns the part of the range that
    /// is still to be deleted, if the command cannot take all of it.
    ///
    /// With `reads`, a fragment without rows is left as it is. That is safe only if placement has issued
    /// the timestamp before `commit_ts`, because a two-phase commit could otherwise still go below it.
    pub(super) fn delete(
        &mut self,
        reader: Reader<'_>,
        range: &KeyRange,
        floor: Timestamp,
        (start_ts, commit_ts): (Timestamp, Timestamp),
        reads: Option<&LockTable>,
    ) -> Result<Option<KeyRange>, StorageError> {
        self.is_exclusive = true;
        let tombstone = Version { ts: commit_ts, write: Write::new(WriteKind::Delete, start_ts) };
        for piece in self.tombstones.pieces(reader, Cf::RangeTombstone, range)? {
            let mut stack = Stack::decode(piece.range.start(), &piece.payload)?;
            // A deletion commits above the tombstones that its prewrite saw. One that does not is a
            // late duplicate of a prewrite whose deletion has happened.
            if commit_ts <= stack.newest() {
                continue;
            }
            // Finding a fragment without rows is a read of it, below which no later write may commit.
            if let Some(reads) = reads.filter(|_| !stack.is_written) {
                reads.raise(commit_ts);
                continue;
            }
            if self.tombstone_bytes > MAX_TOMBSTONE_BYTES {
                return Ok(range.intersection(&KeyRange::from(piece.range.start().clone())));
            }
            stack.is_written = floor >= commit_ts;
            let payload = stack.encode(Some(tombstone));
            let bounds = piece.range.start().len() + piece.range.end().map_or(0, Bytes::len);
            self.tombstone_bytes += FRAGMENT_OVERHEAD_BYTES + bounds + payload.len();
            self.tombstones.replace(&piece, range, payload, State::New);
        }
        Ok(None)
    }

    /// Marks the fragments in which the command's `mutations` commit a put, and appends all changes.
    pub fn finish(
        mut self,
        reader: Reader<'_>,
        mutations: &mut Vec<Mutation>,
    ) -> Result<(), StorageError> {
        if !self.is_exclusive && !reader.may_have_fragments() {
            return Ok(());
        }
        for mutation in mutations.iter().filter(|_| !bug!(SkipRewrittenRange)) {
            if let Mutation::Put { cf: Cf::Write, key, value } = mutation
                && Write::decode(key, value)?.0.kind == WriteKind::Put
            {
                self.note_put(reader, key::parts(key)?.0)?;
            }
        }
        self.locks.write(Cf::RangeLock, self.is_exclusive, mutations);
        self.tombstones.write(Cf::RangeTombstone, self.is_exclusive, mutations);
        Ok(())
    }

    fn note_put(&mut self, reader: Reader<'_>, stored: &[u8]) -> Result<(), StorageError> {
        self.tombstones.amend((reader, Cf::RangeTombstone), stored, |payload| {
            let mut stack = Stack::decode(stored, payload)?;
            Ok((!std::mem::replace(&mut stack.is_written, true)).then(|| stack.encode(None)))
        })?;
        // Only the deleting transaction itself can commit a put under its lock.
        let deletes = |lock: &Lock| lock.kind == LockKind::Delete;
        self.locks.amend((reader, Cf::RangeLock), stored, |payload| {
            let held = Held::decode(stored, payload)?;
            let held = held.filter(|held| deletes(&held.lock) && held.floor != Timestamp::MAX);
            Ok(held.map(|held| Held { floor: Timestamp::MAX, ..held }.encode()))
        })
    }
}
