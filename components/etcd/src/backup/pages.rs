//! Reads a snapshot of rows, from a backup or a cluster, as pages of pairs with their leases.

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;

use bytes::Bytes;
use esker_client::ClientError;
use esker_client::bulk::Entry;
use esker_model::KeyRange;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use prost::Message as _;

use super::{key_range, needed_rows, span_of, unreadable};
use crate::eval::restore::{MAX_PAGE_ITEMS, PAGE_BYTES};
use crate::layout::{self, Head, LeaseRecord, Row};
use crate::proto::etcdrestorepb::{Lease, Page};
use crate::proto::mvccpb::KeyValue;
use crate::restores::Restores;
use crate::span::successor;
use crate::storage::Writes;

/// A source of transactional keys at one timestamp.
pub trait RowSource: Sync {
    /// The error of a failed read.
    type Error: From<ClientError> + Send + 'static;

    /// The entries of a range, in ascending order.
    fn read(&self, range: KeyRange) -> BoxStream<'static, Result<Vec<Entry>, Self::Error>>;
}

/// The pairs of a range of etcd's keys. It holds the journal, the leases and one batch of rows in memory.
pub struct Pages<E> {
    /// Whether the cluster had ever been written through etcd's API.
    pub has_head: bool,
    rows: BoxStream<'static, Result<Row, E>>,
    /// The pair that did not fit into the last page.
    next: Option<KeyValue>,
    leases: BTreeMap<i64, Lease>,
    /// Whether the range is all of etcd's keys. Only then do leases without keys follow the pairs,
    /// because they belong to no smaller range.
    is_whole: bool,
}

fn stored<S: RowSource>(
    source: &S,
    rows: Range<Bytes>,
) -> BoxStream<'static, Result<Row, S::Error>> {
    let Some(range) = key_range(rows) else { return stream::empty().boxed() };
    let rows = |entries: Vec<Entry>| {
        let rows = entries.into_iter().filter_map(|entry| Some((entry.key, entry.value?)));
        stream::iter(rows.map(Ok::<Row, S::Error>).collect::<Vec<_>>())
    };
    source.read(range).map_ok(rows).try_flatten().boxed()
}

/// The rows of a range, overlaid with the journal's rows, in no particular order.
fn current<S: RowSource>(
    source: &S,
    journal: &Writes,
    rows: Range<Bytes>,
) -> BoxStream<'static, Result<Row, S::Error>> {
    let (mut hidden, mut written) = (HashSet::new(), Vec::new());
    for (row, content) in journal.iter().filter(|(row, _)| rows.contains(*row)) {
        hidden.insert(row.clone());
        written.extend(content.clone().map(|content| Ok((row.clone(), content))));
    }
    let is_visible = move |(row, _): &Row| std::future::ready(!hidden.contains(row));
    stored(source, rows).try_filter(is_visible).chain(stream::iter(written)).fuse().boxed()
}

/// The stored head, and the rows of the journal.
async fn read_journal<S: RowSource>(source: &S) -> Result<(Option<Head>, Writes), S::Error> {
    let (mut head, mut journal) = (None, Writes::new());
    let mut rows = stored(source, layout::head_and_record_rows());
    while let Some(row) = rows.try_next().await? {
        match layout::record_commit(&row.0) {
            None => head = Some(Head::read(&row).map_err(unreadable)?),
            // The latest record comes first.
            Some(commit) => {
                for (row, content) in layout::decode_record(&row, commit).map_err(unreadable)?.1 {
                    journal.entry(row).or_insert(content);
                }
            }
        }
    }
    Ok((head, journal))
}

/// Whether an unfinished restore has fenced one of these etcd keys.
///
/// # Errors
/// If the source fails, or a row is corrupt or has a newer format.
pub async fn is_fenced<S: RowSource>(source: &S, keys: &KeyRange) -> Result<bool, S::Error> {
    let ((_, journal), row) = (read_journal(source).await?, layout::restores_row());
    let mut rows = current(source, &journal, row.clone()..successor(&row));
    let Some(row) = rows.try_next().await? else { return Ok(false) };
    let restores: Restores = layout::decode(&row).map_err(unreadable)?;
    Ok(restores.fenced().any(|span| span.overlaps(&span_of(keys))))
}

impl<E: From<ClientError> + Send + 'static> Pages<E> {
    /// Reads the head, the journal and the leases.
    ///
    /// # Errors
    /// If the source fails, or a row is corrupt or has a newer format.
    pub async fn open(source: &impl RowSource<Error = E>, keys: &KeyRange) -> Result<Self, E> {
        let [lease_rows, pair_rows, _] = needed_rows(keys);
        let (head, journal) = read_journal(source).await?;
        let (mut rows, mut leases) = (current(source, &journal, lease_rows), BTreeMap::new());
        while let Some(row) = rows.try_next().await? {
            let id = layout::lease_id(&row.0).map_err(unreadable)?;
            let record: LeaseRecord = layout::decode(&row).map_err(unreadable)?;
            if !record.is_revoked {
                let owner = Bytes::copy_from_slice(&record.owner);
                leases.insert(id, Lease { id, ttl: record.ttl, owner });
            }
        }
        let (rows, is_whole) = (current(source, &journal, pair_rows), *keys == KeyRange::all());
        Ok(Pages { has_head: head.is_some(), rows, next: None, leases, is_whole })
    }

    /// The next page, or `None` at the end.
    ///
    /// # Errors
    /// If the source fails, or a row is corrupt.
    pub async fn next(&mut self) -> Result<Option<Page>, E> {
        let (mut page, mut bytes, mut named) = (Page::default(), 0, HashSet::new());
        while let Some(pair) = self.next_pair().await? {
            let lease = self.leases.get(&pair.lease);
            bytes += pair.encoded_len() + lease.map_or(0, Lease::encoded_len);
            if !page.pairs.is_empty() && (bytes > PAGE_BYTES || page.pairs.len() == MAX_PAGE_ITEMS)
            {
                self.next = Some(pair);
                break;
            }
            page.leases.extend(lease.filter(|lease| named.insert(lease.id)).cloned());
            page.pairs.push(pair);
        }
        while self.is_whole
            && page.pairs.is_empty()
            && bytes < PAGE_BYTES
            && page.leases.len() < MAX_PAGE_ITEMS
            && let Some((_, lease)) = self.leases.pop_first()
        {
            bytes += lease.encoded_len();
            page.leases.push(lease);
        }
        Ok((bytes > 0).then_some(page))
    }

    async fn next_pair(&mut self) -> Result<Option<KeyValue>, E> {
        if let Some(pair) = self.next.take() {
            return Ok(Some(pair));
        }
        while let Some(row) = self.rows.try_next().await? {
            let pair = layout::decode_pair(&row).map_err(unreadable)?;
            // Skip the remaining keys of a lease whose revocation had begun, because the lease has
            // ended.
            if pair.lease == 0 || self.leases.contains_key(&pair.lease) {
                return Ok(Some(pair));
            }
        }
        Ok(None)
    }
}
