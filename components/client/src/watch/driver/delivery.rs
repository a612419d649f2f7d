//! Delivery: the responses of stores flow in, and the caller's events flow out, without repeats and
//! with the resolved timestamp of the whole range.
//!
//! Recognizing repeats takes memory for each key with an unresolved change. When a live lock holds
//! the resolved timestamp back until the buffer is full, the watch **pauses**. It takes no changes
//! until everything that it has delivered can be resolved, and then subscribes again.

use bytes::Bytes;
use esker_model::{KeyRange, Timestamp};
use esker_rpc::convert::bound;
use esker_rpc::feed::Keys;
use esker_rpc::proto::feedpb::{self, FeedResponse, SpanUpdate};
use esker_rpc::proto::kvrpcpb::LockInfo;

use super::{Done, Driver};
use crate::error::ClientError;
use crate::watch::order::CommitOrder;
use crate::watch::span::Span;
use crate::watch::{Change, ChangeKind, Event, WatchOptions};

pub(super) struct Delivery {
    /// The last resolved timestamp among the events, or the start.
    pub resolved: Timestamp,
    /// Whether the present state of all raw keys has been delivered.
    pub is_synced: bool,
    pub is_resolving_locks: bool,
    order: Option<CommitOrder>,
    /// The memory of all spans for recognizing repeats, and how much of it is from before the last pause.
    delivered_bytes: usize,
    earlier_bytes: usize,
    newest_commit: Timestamp,
    is_paused: bool,
}

impl Delivery {
    pub fn new(since: Timestamp, options: &WatchOptions) -> Delivery {
        Delivery {
            resolved: since,
            is_synced: false,
            is_resolving_locks: false,
            order: options.commit_order.then(|| CommitOrder::new(options.buffer_bytes)),
            delivered_bytes: 0,
            earlier_bytes: 0,
            newest_commit: since,
            is_paused: false,
        }
    }

    /// The timestamp after which commits would be dropped.
    pub fn until(&self) -> Option<Timestamp> {
        if self.is_paused { Some(Timestamp::ZERO.next()) } else { self.order.as_ref()?.ceiling }
    }
}

fn change_of(change: feedpb::Change) -> Change {
    let (kind, has_value) = match change.kind() {
        feedpb::ChangeKind::Put => (ChangeKind::Put, true),
        feedpb::ChangeKind::Existing => (ChangeKind::Existing, true),
        feedpb::ChangeKind::Expire => (ChangeKind::Expire, false),
        feedpb::ChangeKind::Delete | feedpb::ChangeKind::DeleteRange => (ChangeKind::Delete, false),
    };
    let unless_zero = |number: u64| (number != 0).then_some(number);
    Change {
        kind,
        key: change.key,
        value: has_value.then_some(change.value),
        previous: change.previous,
        start_ts: unless_zero(change.start_ts).map(Timestamp),
        commit_ts: unless_zero(change.commit_ts).map(Timestamp),
        expires_at: unless_zero(change.expires_at),
        expires_ts: unless_zero(change.expires_ts).map(Timestamp),
    }
}

impl Driver {
    pub(super) fn deliver(&mut self, response: FeedResponse) -> Result<(), ClientError> {
        let mut has_progress = false;
        for update in response.updates {
            let (id, is_ended) = (update.span, update.is_ended);
            self.set_live(id);
            has_progress |= self.deliver_update(update)?;
            if is_ended {
                self.restart_span(id);
            }
        }
        self.resolve_locks(response.locks);
        let delivery = &mut self.delivery;
        delivery.earlier_bytes = delivery.earlier_bytes.min(delivery.delivered_bytes);
        if delivery.delivered_bytes - delivery.earlier_bytes > self.options.buffer_bytes {
            delivery.is_paused = true;
        }
        match self.keys {
            Keys::Raw if has_progress => self.announce_sync(),
            Keys::Transactional if has_progress => self.advance(),
            _ => {}
        }
        Ok(())
    }

    /// Returns whether the span has made progress.
    fn deliver_update(&mut self, update: SpanUpdate) -> Result<bool, ClientError> {
        let span = self.starts.get(&update.span).and_then(|start| self.spans.get_mut(start));
        let Some(span) = span else { return Ok(false) };
        tracing::trace!(
            range = ?span.range,
            stage = ?span.stage,
            resolved = %Timestamp(update.resolved_ts),
            update.is_scanned,
            update.is_ended,
            "a watch's span has an update"
        );
        let delivery = &mut self.delivery;
        delivery.delivered_bytes -= span.delivered_bytes();
        for change in update.changes {
            if change.kind() == feedpb::ChangeKind::DeleteRange {
                let range = KeyRange::new(change.key, bound(change.value)).ok();
                if let Some(range) = range.and_then(|range| range.intersection(&span.range)) {
                    span.forget(&range);
                    delivery.order.iter_mut().for_each(|order| order.forget(&range));
                    self.events.push_back(Event::RangeDeleted(range));
                }
                continue;
            }
            let change = change_of(change);
            match (change.commit_ts, &mut delivery.order) {
                (None, _) => self.events.push_back(Event::Change(change)),
                (Some(at), Some(order)) if at > span.frontier_of(&change.key) => {
                    order.insert(change)?;
                }
                (Some(at), None) => {
                    if !delivery.is_paused && span.admit(&change.key, at) {
                        delivery.newest_commit = delivery.newest_commit.max(at);
                        self.events.push_back(Event::Change(change));
                    }
                }
                (Some(_), Some(_)) => {}
            }
        }
        let has_progress =
            update.is_scanned || update.scanned_to.is_some() || update.resolved_ts != 0;
        span.offered = span.offered.max(Timestamp(update.resolved_ts));
        if has_progress && !delivery.is_paused {
            let scanned_to = update.scanned_to.map(|key| Bytes::copy_from_slice(&key));
            let unscanned = scanned_to.or(span.unscanned.clone()).filter(|_| !update.is_scanned);
            span.advance(unscanned, span.offered);
        }
        delivery.delivered_bytes += span.delivered_bytes();
        Ok(has_progress)
    }

    fn announce_sync(&mut self) {
        let is_scanned = |span: &Span| span.unscanned.is_none();
        if !self.delivery.is_synced && self.spans.values().all(is_scanned) {
            self.delivery.is_synced = true;
            self.events.push_back(Event::Synced);
        }
    }

    /// Delivers what is resolved now, and subscribes again for what a full buffer has dropped.
    fn advance(&mut self) {
        let delivery = &mut self.delivery;
        let frontier = self.spans.values().map(Span::frontier).min().unwrap_or_default();
        let ceiling = delivery.order.as_ref().and_then(|order| order.ceiling);
        let resolved = frontier.min(ceiling.unwrap_or(Timestamp::MAX));
        if resolved > delivery.resolved {
            delivery.resolved = resolved;
            if let Some(order) = &mut delivery.order {
                self.events
                    .extend(std::iter::from_fn(|| order.pop(resolved)).map(Event::Transaction));
            }
            self.events.push_back(Event::Resolved(resolved));
        }
        if let Some(order) = delivery.order.as_mut().filter(|_| ceiling == Some(resolved)) {
            order.ceiling = None;
            self.subscribe_all();
        } else if delivery.is_paused
            && self.spans.values().all(|span| span.offered >= delivery.newest_commit)
        {
            (delivery.is_paused, delivery.earlier_bytes) = (false, delivery.delivered_bytes);
            let stores: Vec<_> = self.links.keys().copied().collect();
            stores.into_iter().for_each(|store| self.drop_link(store));
        }
    }

    /// Resolves old locks. A store keeps reporting them for as long as they exist.
    fn resolve_locks(&mut self, locks: Vec<LockInfo>) {
        if let Some((client, _)) = &self.txn
            && !locks.is_empty()
            && !std::mem::replace(&mut self.delivery.is_resolving_locks, true)
        {
            let client = client.clone();
            self.tasks.spawn(async move {
                if let Err(error) = client.resolve_for_watch(locks).await {
                    tracing::debug!(%error, "locks that hold a watch back were not resolved");
                }
                Done::LocksResolved
            });
        }
    }
}
