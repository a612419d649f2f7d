//! Views: etcd's keys at one timestamp of the stores, overlaid with the journal and a batch's
//! writes.
//!
//! Rows flow in, and pairs of any uncompacted revision flow out. At an older revision, a key's pair
//! is its current version if that is old enough, and otherwise the history's version that was
//! current then.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use esker_model::Timestamp;

use crate::error::{Error, Result};
use crate::journal::Journal;
use crate::layout::{self, Head, Row};
use crate::proto::mvccpb::KeyValue;
use crate::restores::Restores;
use crate::span::{Span, successor};
use crate::state::State;
use crate::state::cache::Cache;
use crate::storage::{Page, Scan, Storage, Writes};

/// The maximum number of rows in one read from the stores. The stores also limit the bytes of a
/// scan's page.
const MAX_READ_ROWS: u64 = 1024;

/// The worst-case size of the rows in one read by key.
const MAX_READ_BYTES: u64 = 32 << 20;

/// The number of rows in a scan's first read, unless fewer are needed.
const FIRST_READ_ROWS: usize = 128;

/// The cost of a row against the read limit, in addition to its bytes.
const ROW_COST_BYTES: usize = 128;

/// After stepping over this many older versions of one key, a scan of the history seeks the right
/// one.
const MAX_STEPPED_VERSIONS: usize = 64;

pub struct View {
    storage: Arc<dyn Storage>,
    at: Timestamp,
    journal: Arc<Journal>,
    pub head: Head,
    pub restores: Arc<Restores>,
    /// Rows that are not committed yet.
    pub writes: Writes,
    /// The committed current versions that are already known, by key, which saves reads.
    known: HashMap<Bytes, Option<KeyValue>>,
    /// The bytes that scans may still read.
    read_limit: AtomicUsize,
}

impl View {
    /// The error of a scan that exceeds [`View::limit_reads`].
    pub const READ_LIMIT: Error = Error::Limit(String::new());

    fn new(
        storage: Arc<dyn Storage>,
        at: Timestamp,
        journal: Arc<Journal>,
        head: Head,
        restores: Arc<Restores>,
    ) -> View {
        let (writes, known, read_limit) = (Writes::new(), HashMap::new(), usize::MAX.into());
        View { storage, at, journal, head, restores, writes, known, read_limit }
    }

    /// A view of a state, which the stores have at `at`.
    pub fn of(storage: &Arc<dyn Storage>, at: Timestamp, state: &State) -> View {
        let (journal, restores) = (Arc::clone(&state.journal), Arc::clone(&state.restores));
        View::new(Arc::clone(storage), at, journal, state.head, restores)
    }

    /// A view of one span as this view has it now.
    pub fn fork(&self, span: &Span) -> View {
        let (journal, restores) = (Arc::clone(&self.journal), Arc::clone(&self.restores));
        let mut fork = View::new(Arc::clone(&self.storage), self.at, journal, self.head, restores);
        for rows in [layout::pair_rows(span), layout::version_rows(span)] {
            if !rows.is_empty() {
                let written = self.writes.range(rows);
                fork.writes.extend(written.map(|(row, content)| (row.clone(), content.clone())));
            }
        }
        fork
    }

    /// This view, read through another client of the stores.
    pub fn through(self, storage: &Arc<dyn Storage>) -> View {
        View { storage: Arc::clone(storage), ..self }
    }

    /// Stops scans from starting another read after `bytes`. Returns what was left of the previous
    /// limit.
    pub fn limit_reads(&mut self, bytes: usize) -> usize {
        std::mem::replace(self.read_limit.get_mut(), bytes)
    }

    /// A view of the rows as they lie in the stores, without the journal.
    pub fn stored_at(storage: Arc<dyn Storage>, at: Timestamp, head: Head) -> View {
        View::new(storage, at, Arc::new(Journal::new(head)), head, Arc::default())
    }

    /// The maximum number of rows in one read by key.
    pub fn max_rows(&self) -> usize {
        (MAX_READ_BYTES / self.head.max_row_bytes.max(1)).clamp(2, MAX_READ_ROWS) as usize
    }

    /// Reads committed rows, and returns those that exist.
    pub async fn stored(&self, rows: &[Bytes]) -> Result<HashMap<Bytes, Bytes>> {
        let (mut found, mut missing) = (HashMap::new(), Vec::new());
        for row in rows {
            match self.journal.rows.get(row) {
                Some(content) => {
                    found.extend(content.clone().map(|content| (row.clone(), content)))
                }
                None => missing.push(row.clone()),
            }
        }
        for part in missing.chunks(self.max_rows()) {
            found.extend(self.storage.get(self.at, part.to_vec()).await?);
        }
        Ok(found)
    }

    /// Copies the cached versions of `keys` into the view, and returns the other keys. The cache
    /// must be at the view's timestamp.
    pub fn take_cached(&mut self, cache: &mut Cache, keys: &[Bytes]) -> Vec<Bytes> {
        let mut missing = Vec::new();
        for key in keys {
            match cache.get(key) {
                Ok(pair) => _ = self.known.insert(key.clone(), pair),
                Err(_) => missing.push(key.clone()),
            }
        }
        missing
    }

    /// Adds the result of [`View::stored`] for the rows of these keys to the view.
    pub fn take_stored(&mut self, keys: Vec<Bytes>, found: &HashMap<Bytes, Bytes>) -> Result<()> {
        for key in keys {
            let row = layout::pair_row(&key);
            let row = found.get(&row).map(|content| (row, content.clone()));
            self.known.insert(key, row.as_ref().map(layout::decode_pair).transpose()?);
        }
        Ok(())
    }

    /// The current version of a key.
    pub async fn pair(&self, key: &[u8]) -> Result<Option<KeyValue>> {
        let row = layout::pair_row(key);
        let written = self.writes.get(&row).or_else(|| self.journal.rows.get(&row));
        let found = match (written, self.known.get(key)) {
            (Some(written), _) => written.clone().map(|content| (row, content)),
            (None, Some(known)) => return Ok(known.clone()),
            (None, None) => self.storage.get(self.at, vec![row]).await?.pop(),
        };
        found.as_ref().map(layout::decode_pair).transpose()
    }

    /// The version of a key at a revision.
    pub async fn pair_at(&self, key: &[u8], revision: i64) -> Result<Option<KeyValue>> {
        match self.pair(key).await? {
            Some(pair) if pair.mod_revision <= revision => Ok(Some(pair)),
            _ if revision >= self.head.revision => Ok(None),
            _ => self.superseded_at(key, revision).await,
        }
    }

    /// The version in the history that was current at a revision.
    async fn superseded_at(&self, key: &[u8], revision: i64) -> Result<Option<KeyValue>> {
        let rows = layout::version_row(key, 0)..layout::version_row(key, revision + 1);
        let Some(row) = self.rows(rows, Scan::Descending, 1).next().await? else { return Ok(None) };
        let (pair, superseded) = layout::decode_version(key, &row)?;
        Ok((superseded > Some(revision)).then_some(pair))
    }

    /// The rows of a range, of which the caller expects to take `expected`.
    pub fn rows(&self, left: Range<Bytes>, scan: Scan, expected: usize) -> Rows<'_> {
        let limit = match scan {
            Scan::Keys => expected.min(MAX_READ_ROWS as usize),
            _ => expected.min(FIRST_READ_ROWS),
        };
        Rows { view: self, left, scan, limit: limit.max(1), expected, read: VecDeque::new() }
    }

    /// The pairs of a span at a revision, in key order.
    pub fn pairs(&self, span: &Span, revision: i64, expected: usize) -> Pairs<'_> {
        let current = self.rows(layout::pair_rows(span), Scan::Ascending, expected);
        let history = (revision < self.head.revision)
            .then(|| self.rows(layout::version_rows(span), Scan::Ascending, expected));
        Pairs { current, history, revision, key: span.key().cloned(), stepped: 0 }
    }

    /// The current pairs of a span, in descending order.
    pub fn pairs_descending(&self, span: &Span, expected: usize) -> Pairs<'_> {
        let current = self.rows(layout::pair_rows(span), Scan::Descending, expected);
        Pairs { current, history: None, revision: self.head.revision, key: None, stepped: 0 }
    }
}

/// A cursor over rows.
pub struct Rows<'a> {
    view: &'a View,
    /// The unread part of the range.
    left: Range<Bytes>,
    scan: Scan,
    /// The number of rows in the next read.
    limit: usize,
    /// Rows that the caller still expects to take.
    expected: usize,
    read: VecDeque<Row>,
}

impl Rows<'_> {
    pub async fn next(&mut self) -> Result<Option<Row>> {
        self.peek().await?;
        Ok(self.read.pop_front())
    }

    async fn peek(&mut self) -> Result<Option<&Row>> {
        while self.read.is_empty() && !self.left.is_empty() {
            self.read_more().await?;
        }
        Ok(self.read.front())
    }

    /// Drops the rows of an ascending scan that are below `row`.
    fn skip_to(&mut self, row: Bytes) {
        while self.read.pop_front_if(|(next, _)| *next < row).is_some() {}
        if self.left.start < row {
            self.left.start = row;
        }
    }

    async fn read_more(&mut self) -> Result<()> {
        let View { storage, at, journal, writes, read_limit, .. } = self.view;
        let allowed = read_limit.load(Relaxed);
        if allowed == 0 {
            return Err(View::READ_LIMIT);
        }
        let Page { pairs: stored, has_more } =
            storage.scan(*at, self.left.clone(), self.scan, self.limit as u32).await?;
        let mut covered = self.left.clone();
        match stored.last().filter(|_| has_more) {
            Some((last, _)) if self.scan == Scan::Descending => {
                (covered.start, self.left.end) = (last.clone(), last.clone());
            }
            Some((last, _)) => {
                covered.end = successor(last);
                self.left.start = covered.end.clone();
            }
            None => self.left.start = self.left.end.clone(),
        }
        let bytes: usize = stored.iter().map(|(row, content)| row.len() + content.len()).sum();
        let cost = bytes + stored.len() * ROW_COST_BYTES;
        read_limit.store(allowed.saturating_sub(cost), Relaxed);
        self.expected = self.expected.saturating_sub(stored.len());
        let wanted = if self.expected > 0 { self.expected } else { self.limit * 2 };
        self.limit = wanted.min(MAX_READ_ROWS as usize);

        let mut written =
            journal.rows.range(covered.clone()).chain(writes.range(covered)).peekable();
        if written.peek().is_none() {
            self.read.extend(stored);
            return Ok(());
        }
        let mut merged: BTreeMap<Bytes, Bytes> = stored.into_iter().collect();
        for (row, content) in written {
            match content {
                Some(content) => merged.insert(row.clone(), content.clone()),
                None => merged.remove(row),
            };
        }
        match self.scan {
            Scan::Descending => self.read.extend(merged.into_iter().rev()),
            Scan::Ascending | Scan::Keys => self.read.extend(merged),
        }
        Ok(())
    }
}

/// A cursor over the pairs of one revision.
pub struct Pairs<'a> {
    current: Rows<'a>,
    /// `None` at the latest revision.
    history: Option<Rows<'a>>,
    revision: i64,
    /// The span's only key, until it has been read.
    key: Option<Bytes>,
    /// The number of consecutive versions that were superseded before the revision.
    stepped: usize,
}

impl Pairs<'_> {
    pub async fn next(&mut self) -> Result<Option<KeyValue>> {
        let (view, revision) = (self.current.view, self.revision);
        if let Some(key) = self.key.take() {
            (self.current.left, self.history) = (Range::default(), None);
            return view.pair_at(&key, revision).await;
        }
        loop {
            let old = match &mut self.history {
                Some(history) => history.peek().await?.cloned(),
                None => None,
            };
            let old_key = old.as_ref().map(|(row, _)| layout::version_key(row)).transpose()?;
            let is_current_next = self.current.peek().await?.is_some_and(|(row, _)| {
                old_key.as_ref().is_none_or(|old| *layout::pair_key(row) < old[..])
            });
            if is_current_next && let Some(row) = self.current.read.pop_front() {
                match layout::decode_pair(&row)? {
                    pair if pair.mod_revision <= revision => return Ok(Some(pair)),
                    _ => continue,
                }
            }
            let (Some(row), Some(key), Some(history)) = (old, old_key, &mut self.history) else {
                return Ok(None);
            };
            let (pair, superseded) = layout::decode_version(&key, &row)?;
            let found = if superseded > Some(revision) {
                (pair.mod_revision <= revision).then_some(pair)
            } else if self.stepped < MAX_STEPPED_VERSIONS {
                history.read.pop_front();
                let next = history.read.front().map(|(row, _)| layout::version_key(row));
                let is_same = next.is_none_or(|next| next.is_ok_and(|next| next == key));
                self.stepped = if is_same { self.stepped + 1 } else { 0 };
                continue;
            } else {
                view.superseded_at(&key, revision).await?
            };
            self.stepped = 0;
            history.skip_to(layout::version_row(&key, i64::MAX));
            if found.is_some() {
                return Ok(found);
            }
        }
    }
}
