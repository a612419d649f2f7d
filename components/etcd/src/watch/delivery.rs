//! Deliveries: a stream reads the changes of some whole revisions, and hands them to its watches one watch at
//! a time. So its memory is that of one delivery, however many watches want the same changes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_common::quota::Permit;
use prost::Message as _;

use super::{Watch, Watches, response};
use crate::error::{Error, Result};
use crate::eval::batch::Command;
use crate::log::{self, Change, Entries};
use crate::proto::etcdserverpb::WatchResponse;
use crate::quotas::{Quotas, SMALL_MESSAGE_BYTES};
use crate::restores::Restores;

/// A delivery accepts no further revision once it has this size, or has examined this many changes.
const DELIVERY_BYTES: usize = 1 << 20;
const MAX_PASSED_CHANGES: usize = 8192;

/// A watch with `fragment` gets responses up to this size in one piece.
const FRAGMENT_BYTES: usize = 2 << 20;

/// How soon a stream retries reserving the memory of a large revision.
const QUOTA_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Delivery {
    changes: Vec<Arc<Change>>,
    /// The indexes of the changes, in the order of their keys.
    by_key: Vec<usize>,
    /// The watches that have not been served yet, in reverse order, each with its first revision.
    pub watches: Vec<(i64, i64)>,
    /// The last revision that was read.
    last: i64,
    /// A change up to this revision has no previous version, because that is compacted.
    compacted: i64,
    _memory: Permit,
}

impl Delivery {
    /// Appends the responses for a watch, which wants the changes from revision `first` on.
    pub fn respond(
        &self,
        id: i64,
        first: i64,
        watch: &mut Watch,
        responses: &mut VecDeque<WatchResponse>,
    ) {
        let key = |index: &usize| &self.changes[*index].pair.key;
        let from = self.by_key.partition_point(|index| *key(index) < watch.span.start);
        let inside =
            self.by_key[from..].iter().take_while(|index| watch.span.is_below_end(key(index)));
        let mut indexes: Vec<usize> = inside.copied().collect();
        indexes.sort_unstable();

        let (mut current, mut bytes) = (response(id, self.last), 0);
        for change in indexes.into_iter().map(|index| &self.changes[index]) {
            let is_wanted = if change.is_delete() { watch.wants_deletes } else { watch.wants_puts };
            if !is_wanted || change.revision() < first {
                continue;
            }
            let event = change.event(watch.wants_previous && change.revision() > self.compacted);
            if watch.wants_fragments {
                // Each event has a tag and a length.
                let size = event.encoded_len() + 8;
                if bytes + size > FRAGMENT_BYTES && !current.events.is_empty() {
                    let full = std::mem::replace(&mut current, response(id, self.last));
                    responses.push_back(WatchResponse { fragment: true, ..full });
                    bytes = 0;
                }
                bytes += size;
            }
            current.events.push(event);
        }
        if !current.events.is_empty() {
            watch.had_events = true;
            responses.push_back(current);
        }
    }
}

/// The choice of a delivery's revisions, change by change.
struct Selection {
    max_bytes: usize,
    bytes: usize,
    passed: usize,
    /// The revision of the previous change.
    revision: i64,
    /// The last revision that is selected.
    last: i64,
}

impl Selection {
    /// Whether a change of this revision still belongs to the delivery.
    fn admit(&mut self, revision: i64) -> bool {
        let is_full = self.bytes > self.max_bytes || self.passed >= MAX_PASSED_CHANGES;
        if is_full && revision != self.revision {
            self.last = revision - 1;
            return false;
        }
        (self.revision, self.passed) = (revision, self.passed + 1);
        true
    }
}

/// Changes that were read, up to a revision.
struct Read {
    changes: Vec<Arc<Change>>,
    last: i64,
    compacted: i64,
    /// The restores as of the last revision, or later.
    restores: Arc<Restores>,
    memory: Permit,
}

enum Attempt {
    Read(Read),
    Compacted(i64),
    NoMemory,
}

/// Reserves the memory of a delivery. A revision may exceed the whole quota, and other streams may
/// never leave the quota empty. So any size is admitted while they hold less than half.
fn acquire(quotas: &Quotas, bytes: usize) -> Option<Permit> {
    let permit = quotas.events.force_acquire(bytes);
    let (used, limit) = (quotas.events.used(), quotas.events_limit());
    (bytes <= SMALL_MESSAGE_BYTES || used <= limit || used - bytes < limit / 2).then_some(permit)
}

impl Watches {
    /// Reads further changes for the live watches, or for those that are behind. Returns whether
    /// there was anything to do.
    pub(super) async fn advance(&mut self) -> Result<bool> {
        let (unread, revision, restores) = {
            let state = self.sequencer.state.lock();
            (state.subscribers.unread(self.id), state.head.revision, Arc::clone(&state.restores))
        };
        self.check_restores(restores);
        // The live watches will read everything from here on that concerns any watch of the stream.
        let position = unread.unwrap_or(revision + 1);
        let was_behind = self.behind.len();
        self.behind.retain(|id| self.watches[id].next < position);
        let oldest = self.behind.iter().map(|id| self.watches[id].next).min();
        self.is_behind_next = !self.is_behind_next;
        let (from, is_behind) = match (unread, oldest) {
            (Some(_), Some(oldest)) if self.is_behind_next => (oldest, true),
            (Some(unread), _) => (unread, false),
            (None, Some(oldest)) => (oldest, true),
            (None, None) => return Ok(was_behind > 0),
        };
        let mut attempt = self.read(from, is_behind).await;
        if let Err(Error::Storage(_)) = attempt {
            // An explicitly moved safe point may have passed the view. A batch renews the view.
            self.sequencer.submit(Command::Sync, &Bytes::new()).await?;
            attempt = self.read(from, is_behind).await;
        }
        match attempt? {
            Attempt::Read(read) => self.deliver(read, is_behind, position),
            Attempt::Compacted(compacted) => self.cancel_compacted(compacted, is_behind),
            // Send the waiting responses first, without waiting for memory.
            Attempt::NoMemory if !self.responses.is_empty() => {}
            Attempt::NoMemory => {
                self.sequencer.quotas.events_wanted.notify_waiters();
                tokio::time::sleep(QUOTA_POLL_INTERVAL).await;
            }
        }
        Ok(true)
    }

    fn is_in_group(&self, id: &i64, is_behind: bool) -> bool {
        self.behind.contains(id) == is_behind
    }

    // It takes `&mut self` only because the stream of requests is not `Sync`.
    async fn read(&mut self, from: i64, is_behind: bool) -> Result<Attempt> {
        let (sequencer, index) = (&self.sequencer, &self.index);
        let quota = &sequencer.quotas.events;
        // Keep most of the quota for single revisions, without which a stream cannot make progress.
        let max_bytes = if quota.used() < quota.limit() / 4 { DELIVERY_BYTES } else { 0 };
        let select = |last: i64| Selection { max_bytes, bytes: 0, passed: 0, revision: 0, last };
        let is_wanted = |key: &Bytes| index.containing(key).next().is_some();
        let acquire = |bytes: usize| acquire(&sequencer.quotas, bytes);
        {
            let state = sequencer.state.lock();
            // A compaction does not overtake live watches while their changes are in memory.
            let compacted = if is_behind { state.head.compacted } else { 0 };
            if from < compacted {
                return Ok(Attempt::Compacted(compacted));
            }
            if let Some(recent) = state.recent.since(from) {
                let (mut selection, mut changes) = (select(state.head.revision), Vec::new());
                for change in recent {
                    if !selection.admit(change.revision()) {
                        break;
                    }
                    if is_wanted(&change.pair.key) {
                        selection.bytes += change.bytes();
                        changes.push(Arc::clone(change));
                    }
                }
                let (last, restores) = (selection.last, Arc::clone(&state.restores));
                let read =
                    |memory| Attempt::Read(Read { changes, last, compacted, restores, memory });
                return Ok(acquire(selection.bytes).map_or(Attempt::NoMemory, read));
            }
        }

        let (view, _scanning) = sequencer.view().await;
        let compacted = view.head.compacted;
        if from < compacted {
            return Ok(Attempt::Compacted(compacted));
        }
        let (mut selection, mut wanted) = (select(view.head.revision), Vec::new());
        let mut entries = Entries::new(&view, from);
        while let Some(entry) = entries.next().await?
            && selection.admit(entry.revision)
        {
            if is_wanted(&entry.key) {
                selection.bytes += entry.bytes as usize;
                wanted.push(entry);
            }
        }
        let Some(memory) = acquire(selection.bytes) else { return Ok(Attempt::NoMemory) };
        let changes = log::load(&view, &wanted).await?;
        let (last, restores) = (selection.last, Arc::clone(&view.restores));
        Ok(Attempt::Read(Read { changes, last, compacted, restores, memory }))
    }

    /// Starts a delivery of `read`. `position` is where the live watches were before the read.
    fn deliver(&mut self, read: Read, is_behind: bool, position: i64) {
        let Read { mut changes, last, compacted, restores, memory } = read;
        self.check_restores(restores);
        // Hide the changes of an unfinished restore. The watches of its keys are cancelled when it
        // finishes.
        for span in self.restores.fenced() {
            changes.retain(|change| !span.contains(&change.pair.key));
        }
        let concerned = self.index.concerned(&changes).into_iter().rev();
        let concerned = concerned.filter(|(_, id)| self.is_in_group(id, is_behind));
        let watches = concerned.map(|(_, id)| (id, self.watches[&id].next)).collect();
        let mut by_key: Vec<usize> = (0..changes.len()).collect();
        by_key.sort_unstable_by_key(|index| &changes[*index].pair.key);
        self.delivery =
            Some(Delivery { changes, by_key, watches, last, compacted, _memory: memory });
        if is_behind {
            self.behind.retain(|id| {
                let watch = self.watches.get_mut(id).expect("a watch leaves all sets together");
                watch.next = watch.next.max(last + 1);
                watch.next < position
            });
        } else {
            let mut state = self.sequencer.state.lock();
            let unread = (last < state.head.revision).then_some(last + 1);
            state.subscribers.set_unread(self.id, unread);
        }
    }

    fn cancel_compacted(&mut self, compact_revision: i64, is_behind: bool) {
        let is_lost = |(id, watch): &(&i64, &Watch)| {
            self.is_in_group(id, is_behind) && watch.next < compact_revision
        };
        let mut lost: Vec<i64> = self.watches.iter().filter(is_lost).map(|(id, _)| *id).collect();
        lost.sort_unstable();
        for id in lost {
            self.cancel_as_compacted(id, compact_revision);
        }
        if !is_behind {
            self.sequencer.state.lock().subscribers.set_unread(self.id, Some(compact_revision));
        }
    }
}
