//! The log as the core sees it: the newest entries in memory, the older ones behind a
//! [`LogReader`], and the index that each stage of processing has reached.
//!
//! ```text
//!  compacted      applied  emitted   commit  persisted submitted last
//!  ────┤·······──────┤────────┤─────────┤────────┤─────────┤───────┤
//!   gone    reader      with the driver    …        being written
//! ```
//!
//! The log guarantees that a committed entry is never replaced. An entry is emitted for application
//! exactly once, and only when it is committed and durable on this peer. A report that entries
//! became durable never counts for entries that have replaced them. After startup the terms of all
//! entries are known, so entries are read back only for a follower or a state machine that lags.

use std::collections::VecDeque;

use esker_mutants::bug;
use thiserror::Error;

use crate::entries::{Cache, Entries};
use crate::types::{Entry, LogIndex, Payload, Term};

/// The maximum size of the committed entries in one [`crate::Ready`]. A single larger entry is
/// still emitted.
pub const MAX_COMMITTED_BYTES: usize = 1 << 20;

/// The maximum size of the committed entries that the driver has received but not yet reported as
/// applied.
pub const MAX_APPLYING_BYTES: usize = 64 << 20;

/// Durable but unapplied entries stay cached up to this multiple of
/// [`crate::Config::max_entry_cache_bytes`]. Beyond that they are evicted, and later read back from
/// disk.
pub const MAX_UNAPPLIED_CACHE_FACTOR: usize = 8;

/// Read access to the driver's log, which the core uses for entries that it no longer caches.
pub trait LogReader {
    /// Reads the entries in `[low, high)`. It stops at `max_bytes`, but always returns at least one
    /// entry.
    ///
    /// A driver that must not block on its disk returns [`LogReadError::Pending`] and starts an
    /// asynchronous read. When the read completes, it calls [`crate::Group::fetched`], and the
    /// group asks for the entries again if it still needs them.
    ///
    /// # Errors
    /// [`LogReadError::Compacted`] if `low` was compacted, and [`LogReadError::Failed`] if it
    /// cannot be read.
    fn entries(
        &self,
        low: LogIndex,
        high: LogIndex,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, LogReadError>;

    /// The term of the entry at `index`, or `None` if the log does not have that entry. It is
    /// called only while a [`crate::Group`] is being created.
    ///
    /// # Errors
    /// [`LogReadError::Failed`].
    fn term(&self, index: LogIndex) -> Result<Option<Term>, LogReadError>;
}

/// Why the log could not be read.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum LogReadError {
    /// The entry is before the beginning of the log.
    #[error("log entry {index} has been compacted")]
    Compacted {
        /// The index of the entry.
        index: LogIndex,
    },
    /// The entries are being read: see [`LogReader::entries`].
    #[error("log entry {index} is not in memory yet")]
    Pending {
        /// The index of the entry.
        index: LogIndex,
    },
    /// The entry should exist but cannot be read. The driver must stop the store, because
    /// continuing would lose data.
    #[error("log entry {index} cannot be read: {reason}")]
    Failed {
        /// The index of the entry.
        index: LogIndex,
        /// What went wrong.
        reason: String,
    },
}

/// A Ready's write in flight: the Ready's number, and the last index that becomes durable with it.
#[derive(Clone, Copy, Debug)]
struct Write {
    number: u64,
    last: LogIndex,
}

crate::impl_prefetch!(Write);

#[derive(Debug)]
pub(crate) struct Log<R> {
    reader: R,
    /// The index and term of the last compacted entry.
    compacted: (LogIndex, Term),
    last: (LogIndex, Term),
    /// The first index of each term that begins after `compacted`, in order. Terms never decrease
    /// along a log, so this list and `compacted` determine the term of every entry. It has one item
    /// per election, and is empty if the log spans a single term.
    terms: Vec<(LogIndex, Term)>,
    /// The newest entries. Unless the cache is empty, it ends at `last`.
    cache: Cache,
    max_cache_bytes: usize,
    /// The last index that was handed to the driver for writing. It is between `persisted` and
    /// `last`.
    submitted: LogIndex,
    /// The last index that is known to be durable. All later entries are in `cache`.
    persisted: LogIndex,
    /// The index up to which all live followers have the log, so that the cache need not keep those
    /// entries for them. It is the maximum index unless this peer is the leader.
    replicated: LogIndex,
    /// Writes that have not been reported as finished. The newest ends at `submitted`.
    writes: VecDeque<Write>,
    /// The commit index. It never decreases and never exceeds `last`.
    commit: LogIndex,
    /// The last index that was handed to the driver for applying. It exceeds neither `commit` nor
    /// `persisted`.
    emitted: LogIndex,
    /// The last index that the driver has reported as applied. It is between `compacted` and
    /// `emitted`.
    applied: LogIndex,
    /// The last index and the size of each batch that was emitted but is not fully applied.
    applying: VecDeque<(LogIndex, usize)>,
    applying_bytes: usize,
    /// Whether the driver is reading the next committed entries from disk.
    awaits_committed: bool,
    /// An upper bound on the index of the last membership change in the log.
    change_horizon: LogIndex,
}

crate::impl_prefetch!(Log<R>: terms, cache, writes, applying);

/// Finds the first index of each term in the log, with one binary search per term.
fn term_starts(
    reader: &impl LogReader,
    compacted: (LogIndex, Term),
    last: (LogIndex, Term),
) -> Result<Vec<(LogIndex, Term)>, LogReadError> {
    let mut found = Vec::new();
    let (mut before, mut term) = compacted;
    while term < last.1 {
        // The entry at `low` has at most `term`, and the entry at `next` has a later term.
        let (mut low, mut next) = (before, last);
        while low.next() < next.0 {
            let index = LogIndex(low.0 + (next.0.0 - low.0) / 2);
            let here = reader.term(index)?;
            let missing = || LogReadError::Failed { index, reason: "it is missing".into() };
            let here = here.ok_or_else(missing)?;
            if here <= term {
                low = index;
            } else {
                next = (index, here);
            }
        }
        found.push(next);
        (before, term) = next;
    }
    Ok(found)
}

impl<R: LogReader> Log<R> {
    /// # Errors
    /// When a term cannot be read.
    pub fn new(
        reader: R,
        compacted: (LogIndex, Term),
        last: (LogIndex, Term),
        commit: LogIndex,
        applied: LogIndex,
        max_cache_bytes: usize,
    ) -> Result<Self, LogReadError> {
        let terms = term_starts(&reader, compacted, last)?;
        Ok(Log {
            reader,
            compacted,
            last,
            terms,
            cache: Cache::default(),
            max_cache_bytes,
            submitted: last.0,
            persisted: last.0,
            replicated: LogIndex(u64::MAX),
            writes: VecDeque::new(),
            commit,
            emitted: applied,
            applied,
            applying: VecDeque::new(),
            applying_bytes: 0,
            awaits_committed: false,
            // The tail was not read, so assume that it ends with a membership change.
            change_horizon: last.0,
        })
    }

    /// Checks the invariants that the fields' comments state.
    pub fn check_invariants(&self) {
        let Log { applied, emitted, commit, persisted, submitted, .. } = *self;
        let (compacted, (last, last_term)) = (self.compacted.0, self.last);
        assert!(
            [compacted, applied, emitted, commit, last].is_sorted(),
            "compacted {compacted} <= applied {applied} <= emitted {emitted} <= commit {commit} \
             <= last {last}"
        );
        assert!(
            [emitted, persisted, submitted, last].is_sorted(),
            "emitted {emitted} <= persisted {persisted} <= submitted {submitted} <= last {last}"
        );
        assert!(self.change_horizon <= last, "the last change of members is in the log");
        if let Some(&(start, term)) = self.terms.last() {
            assert!(start <= last && term == last_term, "the last term start is of the last entry");
        }
        let written = self.writes.back().map_or(persisted, |write| write.last);
        assert_eq!(written, submitted, "a submitted entry is durable or in a write in flight");
        let handed_out = self.applying.back().map_or(applied, |(end, _)| *end);
        assert_eq!(handed_out, emitted, "an emitted entry is applied or in a batch in flight");
        assert_eq!(self.applying_bytes == 0, self.applying.is_empty(), "batches count as bytes");
        self.cache.check_invariants(last);
        assert!(self.cache_first() <= persisted.next(), "an entry that is not durable is cached");
    }

    pub fn reader(&self) -> &R {
        &self.reader
    }

    pub fn first_index(&self) -> LogIndex {
        self.compacted.0.next()
    }

    pub fn last(&self) -> (LogIndex, Term) {
        self.last
    }

    pub fn last_index(&self) -> LogIndex {
        self.last.0
    }

    pub fn commit(&self) -> LogIndex {
        self.commit
    }

    pub fn applied(&self) -> LogIndex {
        self.applied
    }

    pub fn persisted(&self) -> LogIndex {
        self.persisted
    }

    pub fn change_horizon(&self) -> LogIndex {
        self.change_horizon
    }

    fn cache_first(&self) -> LogIndex {
        self.cache.first_index().unwrap_or(self.last.0.next())
    }

    /// The term of the entry at `index`, or `None` if the index is outside the log.
    #[inline]
    pub fn term(&self, index: LogIndex) -> Option<Term> {
        if index == self.last.0 {
            return Some(self.last.1);
        }
        self.term_before_last(index)
    }

    fn term_before_last(&self, index: LogIndex) -> Option<Term> {
        if index < self.compacted.0 || index > self.last.0 {
            return None;
        }
        let begun = self.terms.iter().rev().find(|(first, _)| *first <= index);
        Some(begun.map_or(self.compacted.1, |(_, term)| *term))
    }

    #[inline]
    pub fn matches(&self, index: LogIndex, term: Term) -> bool {
        self.term(index) == Some(term)
    }

    /// The last index at or before `index` with a term of at most `term`, and that entry's term.
    /// Both sides of a conflict use it to skip whole terms (Raft §5.3, end).
    pub fn last_at_most(&self, index: LogIndex, term: Term) -> (LogIndex, Term) {
        let mut end = index.min(self.last.0);
        for &(first, here) in self.terms.iter().rev() {
            if first <= end {
                if here <= term {
                    return (end, here);
                }
                end = first.prev();
            }
        }
        if end > self.compacted.0 && self.compacted.1 <= term {
            (end, self.compacted.1)
        } else {
            self.compacted
        }
    }

    /// Fills `found`, which must be empty, with the entries in `[low, high)`. It stops at
    /// `max_bytes`, but includes the first entry regardless of its size. Entries that were appended
    /// since the last [`Log::seal`] are not included.
    pub fn slice(
        &self,
        low: LogIndex,
        high: LogIndex,
        max_bytes: usize,
        found: &mut Entries,
    ) -> Result<(), LogReadError> {
        let high = high.min(self.last.0.next());
        if low >= high {
            return Ok(());
        }
        if low <= self.compacted.0 {
            return Err(LogReadError::Compacted { index: low });
        }
        if low >= self.cache_first() {
            self.cache.slice(low, high, max_bytes, found);
            return Ok(());
        }
        *found = self.read(low, high.min(self.cache_first()), max_bytes)?;
        Ok(())
    }

    #[cold]
    fn read(
        &self,
        low: LogIndex,
        high: LogIndex,
        max_bytes: usize,
    ) -> Result<Entries, LogReadError> {
        let read = self.reader.entries(low, high, max_bytes)?;
        let contiguous = (low.0..).zip(&read).all(|(index, entry)| entry.index.0 == index);
        if read.is_empty() || !contiguous {
            let reason = "the reader returned other entries".into();
            return Err(LogReadError::Failed { index: low, reason });
        }
        Ok(Entries::from(read))
    }

    /// The total size of the cached entries in `(after, up_to]`.
    pub fn bytes_between(&self, after: LogIndex, up_to: LogIndex) -> usize {
        self.cache.bytes_between(after, up_to)
    }

    /// Adds an entry at the end.
    pub fn append(&mut self, entry: Entry) {
        assert!(
            entry.index == self.last.0.next() && entry.term >= self.last.1,
            "an entry continues the log: indexes rise by one and terms never fall"
        );
        if matches!(entry.payload, Payload::Change(_)) {
            self.change_horizon = entry.index;
        }
        self.end_at(entry.index, entry.term);
        self.cache.push(entry);
    }

    /// Appends entries from the leader's log. `change` is the index of the last membership change
    /// among them, if there is one.
    pub fn extend(&mut self, entries: Entries, change: Option<LogIndex>) {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return };
        assert!(
            first.index == self.last.0.next() && first.term >= self.last.1,
            "entries continue the log: indexes rise by one and terms never fall"
        );
        if let Some(change) = change.filter(|change| *change >= first.index) {
            self.change_horizon = change;
        }
        if last.term == self.last.1 {
            self.last.0 = last.index;
        } else {
            for entry in &entries {
                self.end_at(entry.index, entry.term);
            }
        }
        self.cache.extend(entries);
    }

    /// Records the log's new last entry, and the start of a new term if it begins one.
    fn end_at(&mut self, index: LogIndex, term: Term) {
        if term != self.last.1 {
            // Grow by exactly one item to save memory. Elections are rare, and there are many
            // groups.
            self.terms.reserve_exact(1);
            self.terms.push((index, term));
        }
        self.last = (index, term);
    }

    /// Turns the individually appended entries into one shared batch.
    pub fn seal(&mut self) {
        self.cache.seal();
    }

    /// Truncates the log from `from` on, because those entries conflict with the leader's.
    pub fn truncate(&mut self, from: LogIndex) {
        assert!(
            from > self.commit,
            "committed entry {from} would be replaced: the commit index is {}",
            self.commit
        );
        let end = from.prev();
        assert!(end < self.last.0, "truncation from {from} removes no entry");
        let term = self.term(end).unwrap_or_default();
        while self.terms.pop_if(|(first, _)| *first >= from).is_some() {}
        self.cache.truncate(from);
        self.last = (end, term);
        self.submitted = self.submitted.min(end);
        self.change_horizon = self.change_horizon.min(end);
        if bug!(KeepPersistedAfterTruncate) {
            return;
        }
        self.persisted = self.persisted.min(end);
        // The writes in flight contain the old entries. Their completion must not be taken as proof
        // that the new entries are durable.
        for write in &mut self.writes {
            write.last = write.last.min(end);
        }
    }

    pub fn commit_to(&mut self, index: LogIndex) -> bool {
        assert!(index <= self.last.0, "commit index {index} is beyond the log's end");
        let rises = index > self.commit;
        self.commit = self.commit.max(index);
        rises
    }

    pub fn has_unwritten(&self) -> bool {
        self.submitted < self.last.0
    }

    /// Fills `unwritten` with the entries that no Ready has carried yet. They are always cached.
    pub fn take_unwritten(&mut self, unwritten: &mut Entries) {
        self.cache.slice(self.submitted.next(), self.last.0.next(), usize::MAX, unwritten);
        assert!(
            unwritten.last().map(|entry| entry.index) == Some(self.last.0),
            "what is not written yet is in memory"
        );
        self.submitted = self.last.0;
    }

    /// Notes that Ready `number` carries the entries up to the log's end.
    pub fn write_begun(&mut self, number: u64) {
        assert!(
            self.writes.back().is_none_or(|write| write.number < number),
            "Readies are written in order"
        );
        self.writes.push_back(Write { number, last: self.last.0 });
    }

    /// Notes that Ready `number` and all before it are durable.
    pub fn write_finished(&mut self, number: u64) {
        while let Some(write) = self.writes.pop_front_if(|write| write.number <= number) {
            self.persisted = self.persisted.max(write.last);
        }
        self.evict();
    }

    fn emittable(&self) -> LogIndex {
        if bug!(ApplyBeforeSync) {
            return self.commit;
        }
        self.commit.min(self.persisted)
    }

    pub fn has_emittable(&self) -> bool {
        self.emitted < self.emittable()
            && self.applying_bytes < MAX_APPLYING_BYTES
            && !self.awaits_committed
    }

    /// Notes that the driver has finished reading the requested entries.
    pub fn fetched(&mut self) {
        self.awaits_committed = false;
    }

    /// Fills `committed` with the next committed entries to apply.
    pub fn take_committed(&mut self, committed: &mut Entries) -> Result<(), LogReadError> {
        if !self.has_emittable() {
            return Ok(());
        }
        let high = self.emittable().next();
        match self.slice(self.emitted.next(), high, MAX_COMMITTED_BYTES, committed) {
            Err(LogReadError::Pending { .. }) => {
                self.awaits_committed = true;
                return Ok(());
            }
            outcome => outcome?,
        }
        if let Some(last) = committed.last() {
            let first = committed.first().map(|entry| entry.index);
            assert_eq!(first, Some(self.emitted.next()), "entries are emitted once and in order");
            assert!(last.index <= self.commit, "entry {} is emitted uncommitted", last.index);
            let bytes = committed.bytes();
            self.emitted = last.index;
            self.applying.push_back((last.index, bytes));
            self.applying_bytes += bytes;
        }
        Ok(())
    }

    pub fn is_applying(&self) -> bool {
        self.applied < self.emitted
    }

    pub fn applied_to(&mut self, index: LogIndex) {
        if index <= self.applied {
            return;
        }
        assert!(
            index <= self.emitted,
            "entry {index} is reported applied, but only those up to {} were given out",
            self.emitted
        );
        self.applied = index;
        while let Some((_, bytes)) = self.applying.pop_front_if(|(end, _)| *end <= index) {
            self.applying_bytes -= bytes;
        }
        self.evict();
    }

    pub fn compact(&mut self, index: LogIndex, term: Term) {
        if index <= self.compacted.0 {
            return;
        }
        assert!(index <= self.applied, "entry {index} was dropped before it was applied");
        self.compacted = (index, term);
        self.terms.retain(|(first, _)| *first > index);
        self.cache.drop_to(index);
    }

    /// Replaces the whole log with a snapshot at `index`.
    pub fn reset(&mut self, index: LogIndex, term: Term) {
        assert!(
            index >= self.commit,
            "a snapshot at {index} would drop committed entries up to {}",
            self.commit
        );
        self.compacted = (index, term);
        self.last = (index, term);
        self.terms.clear();
        self.awaits_committed = false;
        self.cache.clear();
        self.submitted = index;
        self.persisted = index;
        self.commit = index;
        self.emitted = index;
        self.applied = index;
        self.applying.clear();
        self.applying_bytes = 0;
        self.change_horizon = index;
        self.writes.clear();
    }

    /// Records that all live followers have the entries up to `index`.
    pub fn set_replicated(&mut self, index: LogIndex) {
        self.replicated = index;
        self.evict();
    }

    /// Drops entries from the cache that this peer no longer needs. The reader serves followers
    /// that lag behind the cache.
    fn evict(&mut self) {
        let done = self.persisted.min(self.applied);
        // Evict fully replicated entries immediately. Memory that is reused soon is still in the
        // CPU cache, and there may be thousands of groups.
        while self.cache.drop_first(done.min(self.replicated)) {}
        while self.cache.bytes() > self.max_cache_bytes && self.cache.drop_first(done) {}
        // If applying falls behind, also evict unapplied entries. They can be read back from disk.
        let durable = self.persisted.min(self.commit);
        let most = self.max_cache_bytes.saturating_mul(MAX_UNAPPLIED_CACHE_FACTOR);
        while self.cache.bytes() > most && self.cache.drop_first(durable) {}
    }

    /// The total size of the cached entries that are committed and durable, and so can be read back
    /// from disk.
    pub fn evictable_bytes(&self) -> usize {
        let durable = self.persisted.min(self.commit);
        self.cache.bytes() - self.cache.bytes_between(durable, self.last.0)
    }

    /// Evicts the oldest entries until at most `bytes` evictable bytes remain.
    pub fn trim(&mut self, bytes: usize) {
        let durable = self.persisted.min(self.commit);
        let most = bytes + self.cache.bytes_between(durable, self.last.0);
        while self.cache.bytes() > most && self.cache.drop_first(durable) {}
    }

    /// Empties the cache if all entries are durable. Returns whether it did.
    pub fn clear_cache(&mut self) -> bool {
        let is_durable = self.persisted == self.last.0;
        if is_durable {
            self.cache.clear();
        }
        is_durable
    }

    /// Frees memory that an idle group does not need.
    pub fn shrink(&mut self) {
        let done = self.persisted.min(self.applied);
        if self.last.0 <= done {
            self.cache.clear();
        }
        if self.writes.is_empty() {
            self.writes = VecDeque::new();
        }
        if self.applying.is_empty() {
            self.applying = VecDeque::new();
        }
        self.terms.shrink_to_fit();
    }
}
