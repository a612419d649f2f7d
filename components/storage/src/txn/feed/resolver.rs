//! The resolver: it gives spans their resolved timestamps, and ends the spans that this store no
//! longer leads.
//!
//! A round acts like a read of all watched keys at a fresh timestamp. It raises `max_ts`, waits for
//! memory locks, checks the leases and takes a view. Every commit at or before that timestamp then
//! has its version or its lock in the view. So a span is resolved up to the timestamp, but not past
//! the start of its oldest lock, and it stays below any memory lock that outlasted the wait. The
//! result is queued after every change that the view shows.
//!
//! A quiescent leader keeps its lease, so a round wakes no region. A leader without one is confirmed by
//! ReadIndex in each round: after a failed transfer it has none for the rest of its term.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_engine::{Cf, KvEngine, KvSnapshot};
use esker_model::{Epoch, KeyRange, Region, RegionId, StoreId, Time, Timestamp};
use esker_mutants::bug;
use esker_raftstore::state::bounds;
use esker_raftstore::{ReadDelegate, ReadStart};
use esker_rpc::feed::Keys;
use futures_util::{StreamExt as _, stream};
use tokio::time::{Instant, sleep, timeout};

use super::sessions::{Item, Resolution, Session, Span};
use crate::target::context_of;
use crate::txn::key::Key;
use crate::txn::lock_table;
use crate::txn::reader::Reader;
use crate::txn::record::Lock;
use crate::{Storage, StorageError};

/// The time between two rounds, and between two resolved timestamps of a session in commit order.
const ROUND_INTERVAL: Duration = Duration::from_millis(200);

/// The time between two resolved timestamps of any other session.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest pause between two rounds, when new spans wait for one.
const MIN_PAUSE: Duration = Duration::from_millis(10);

/// The pause after a round, as a multiple of the time that the scan of locks took. It is at most
/// [`RESOLVE_INTERVAL`].
const PAUSE_FACTOR: u32 = 25;

/// How long a round waits for memory locks, and for writes of the engine.
const WRITE_TIMEOUT: Duration = Duration::from_millis(200);

/// How long a round waits for leaders that have no lease, and how many it confirms at once.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_CONCURRENT_CONFIRMATIONS: usize = 256;

/// How long a span survives while part of it has no known leader.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(2);

/// Locks of transactions that started at least this long ago are reported, so that the client can
/// check their status.
const OLD_LOCK_MS: u64 = 1_000;

/// The maximum number of locks that one round reports to one session, and the maximum size of their
/// keys.
const MAX_OLD_LOCKS: usize = 4096;
const MAX_OLD_LOCK_BYTES: usize = 512 << 10;

/// The number of sessions in a round that may each get a full report. More sessions share the same
/// total.
const MAX_FULL_REPORTS: usize = 16;

/// The regions whose leaders on this store have served a linearizable read without a lease.
type Confirmed = BTreeMap<RegionId, Epoch>;

/// A replica, with its region's descriptor as last seen.
#[derive(Clone)]
pub(super) struct Replica {
    delegate: Arc<ReadDelegate>,
    pub region: Arc<Region>,
}

impl Replica {
    pub fn new(delegate: Arc<ReadDelegate>, region: Arc<Region>) -> Replica {
        Replica { delegate, region }
    }

    /// Whether the replica still has the data of that descriptor's range.
    pub fn has_data(&self, engine: &KvEngine) -> bool {
        let view = self.delegate.view_here(engine);
        view.is_some_and(|(view, _)| view.descriptor().epoch.is_same_range(self.region.epoch))
    }

    /// Whether the replica has every write to its range that was acknowledged before `now`, or
    /// before it was confirmed.
    fn leads(&self, now: Time, confirmed: &Confirmed) -> bool {
        let is_same = |epoch: &Epoch| epoch.is_same_range(self.region.epoch);
        (self.delegate.holds_lease(now) || confirmed.get(&self.region.id).is_some_and(is_same))
            && is_same(&self.delegate.descriptor().epoch)
    }

    fn follows_another(&self, here: StoreId) -> bool {
        self.delegate.leader().is_some_and(|leader| leader != here)
    }
}

/// Whether these replicas, which are in key order, cover the whole range and all lead.
fn lead_all(replicas: &[Replica], range: &KeyRange, now: Time, confirmed: &Confirmed) -> bool {
    let mut ranges = replicas.iter().map(|replica| replica.region.range.clone());
    let join = |whole: KeyRange, next: KeyRange| {
        (whole.end() == Some(next.start())).then(|| whole.spanning(&next))
    };
    let whole = ranges.next().and_then(|first| ranges.try_fold(first, join));
    whole.is_some_and(|whole| whole.contains_range(range))
        && replicas.iter().all(|replica| replica.leads(now, confirmed))
}

/// A round that has raised `max_ts`.
struct Round {
    began: Instant,
    ts: Timestamp,
    /// The commands that may still commit at or before `ts`: a stored key of each, and its minimum
    /// commit timestamp.
    unapplied: Vec<(Bytes, Timestamp)>,
}

impl Round {
    /// The highest timestamp that lies below every unapplied commit in this span.
    fn limit(&self, span: &Span) -> Timestamp {
        // The lock table reports only one key of each command, so the command holds back its whole
        // region.
        let is_here = |key: &Bytes| span.replicas.iter().any(|it| it.region.contains(key));
        let here = self.unapplied.iter().filter(|(key, _)| is_here(key));
        here.map(|(_, min_commit_ts)| min_commit_ts.previous()).fold(self.ts, Timestamp::min)
    }
}

fn is_due(session: &Session, at: Instant) -> bool {
    session.name.keys == Keys::Transactional && session.resolve_at <= at
}

/// The spans of one session that a round resolves, in key order, each with its [limit](Round::limit).
struct Due {
    session: u64,
    spans: Vec<(u64, KeyRange, Timestamp)>,
}

impl Storage {
    /// Runs rounds while there are sessions. Never completes.
    pub(super) async fn resolve_feeds(&self) {
        let feeds = self.feeds();
        feeds.added.notified().await;
        let mut confirmed = Confirmed::new();
        loop {
            let is_idle = {
                let mut sessions = feeds.sessions.lock();
                sessions.prune(self.store().delegates().tap());
                sessions.all.is_empty()
            };
            if is_idle {
                feeds.added.notified().await;
                continue;
            }
            self.end_unled_spans(&confirmed);
            let round = self.begin_round().await;
            // Confirm after taking the round's timestamp, as a read at that timestamp would.
            confirmed = self.confirm_leaders().await;
            let scan_time = match round {
                Some(round) => self.resolve_spans(round, &confirmed).await.unwrap_or_default(),
                None => Duration::ZERO,
            };
            let pause = (scan_time * PAUSE_FACTOR).clamp(MIN_PAUSE, RESOLVE_INTERVAL);
            sleep(pause).await;
            let _ = timeout(ROUND_INTERVAL.saturating_sub(pause), feeds.added.notified()).await;
        }
    }

    /// Updates the spans' replicas after splits and merges, and ends the spans that this store no
    /// longer leads.
    fn end_unled_spans(&self, confirmed: &Confirmed) {
        let (here, now, instant) =
            (self.store().store_id(), self.store().clock().now(), Instant::now());
        let mut all_replicas = None;
        for session in self.feeds().sessions.lock().all.values_mut() {
            let mut ended = Vec::new();
            for (id, span) in &mut session.spans {
                if !lead_all(&span.replicas, &span.range, now, confirmed) {
                    let all = all_replicas.get_or_insert_with(|| self.sorted_replicas());
                    let first =
                        all.partition_point(|it| !it.region.range.is_above(span.range.start()));
                    let overlaps = |it: &&Replica| it.region.range.overlaps(&span.range);
                    span.replicas = all[first..].iter().take_while(overlaps).cloned().collect();
                    if !lead_all(&span.replicas, &span.range, now, confirmed) {
                        let has_moved = span.replicas.iter().any(|it| it.follows_another(here));
                        let since = *span.unled_since.get_or_insert(instant);
                        if has_moved || instant >= since + LEADERLESS_TIMEOUT {
                            ended.push(*id);
                        }
                        continue;
                    }
                }
                span.unled_since = None;
            }
            ended.into_iter().for_each(|id| session.end(id));
        }
    }

    /// The store's replicas in key order. During a merge, two of them overlap briefly.
    fn sorted_replicas(&self) -> Vec<Replica> {
        let mut replicas = Vec::new();
        self.store().delegates().for_each(|delegate| {
            replicas.push(Replica::new(delegate.clone(), delegate.descriptor()));
        });
        replicas.retain(|replica| replica.region.is_initialized());
        replicas.sort_unstable_by(|a, b| {
            (a.region.range.start(), a.region.id).cmp(&(b.region.range.start(), b.region.id))
        });
        replicas
    }

    /// Reads once from each watched leader that has no lease.
    async fn confirm_leaders(&self) -> Confirmed {
        let (now, mut unleased) = (self.store().clock().now(), Confirmed::new());
        for session in self.feeds().sessions.lock().all.values() {
            let replicas = session.spans.values().flat_map(|span| &span.replicas);
            let leaders =
                replicas.filter(|it| it.delegate.leads() && !it.delegate.holds_lease(now));
            unleased.extend(leaders.map(|it| (it.region.id, it.region.epoch)));
        }
        let confirm = |(region, epoch)| async move {
            let target = self.target(Some(&context_of(region, epoch))).ok()?;
            self.view(target).await.ok().map(|_| (region, epoch))
        };
        let reads =
            stream::iter(unleased).map(confirm).buffer_unordered(MAX_CONCURRENT_CONFIRMATIONS);
        reads.take_until(sleep(CONFIRM_TIMEOUT)).filter_map(std::future::ready).collect().await
    }

    /// Asks a quorum to confirm the watched leaders that hold a lease.
    async fn confirm_leaseholders(&self) -> ReadStart {
        let mut leaders = BTreeMap::new();
        for session in self.feeds().sessions.lock().all.values() {
            if session.name.keys == Keys::Transactional {
                let replicas = session.spans.values().flat_map(|span| &span.replicas);
                leaders.extend(replicas.map(|it| (it.region.id, it.delegate.clone())));
            }
        }
        self.store().confirm_leaders(leaders.into_values().collect()).await
    }

    /// Begins a round. Returns `None` if no session is due, or if placement gives no timestamp.
    async fn begin_round(&self) -> Option<Round> {
        let began = Instant::now();
        if !self.feeds().sessions.lock().all.values().any(|session| is_due(session, began)) {
            return None;
        }
        let (ts, table) = (self.fresh_timestamps(1).await?, &self.txn().lock_table);
        let all = [KeyRange::all()];
        let _ = timeout(WRITE_TIMEOUT, table.before_read(ts, lock_table::Span::Ranges(&all))).await;
        Some(Round { began, ts, unapplied: table.unapplied(ts) })
    }

    /// Resolves the sessions that are due. Returns how long the scan of locks took, or `None` if
    /// nothing was resolved.
    async fn resolve_spans(&self, round: Round, confirmed: &Confirmed) -> Option<Duration> {
        let Round { began, ts, .. } = round;
        let start = self.confirm_leaseholders().await;
        let (sessions, now) = (&self.feeds().sessions, self.store().clock().now());
        let is_confirmed = |it: &Replica| {
            confirmed.contains_key(&it.region.id) || self.store().leads_since(&it.delegate, start)
        };
        let is_ready = |span: &Span| {
            span.replicas.iter().all(is_confirmed)
                && lead_all(&span.replicas, &span.range, now, confirmed)
        };
        let mut due = Vec::new();
        for session in sessions.lock().all.values_mut().filter(|session| is_due(session, began)) {
            let spans = session.starts.values().map(|id| (*id, &session.spans[id]));
            let spans = spans.filter(|(_, span)| is_ready(span));
            let spans: Vec<_> =
                spans.map(|(id, span)| (id, span.range.clone(), round.limit(span))).collect();
            let (ready, all) = (spans.len(), session.spans.len());
            tracing::trace!(session = session.name.id, ready, all, %ts, "a watch's spans are resolved");
            if ready == all && !session.options.is_ordered {
                session.resolve_at = began + RESOLVE_INTERVAL - ROUND_INTERVAL / 2;
            }
            due.push(Due { session: session.name.id, spans });
        }
        let (engine, scan_began) = (self.store().engine().clone(), Instant::now());
        let scan = move || {
            let view = engine.snapshot();
            let sharers = due.len().div_ceil(MAX_FULL_REPORTS);
            let each =
                due.iter().map(|due| Ok((due.session, resolve(&view, &due.spans, ts, sharers)?)));
            each.collect::<Result<Vec<_>, StorageError>>()
        };
        let resolutions = self.read_long(RegionId(0), scan).await.ok()?;
        let scan_time = scan_began.elapsed();
        // The view may lack a lock because of a commit that is not queued yet, so queue such
        // commits first.
        timeout(WRITE_TIMEOUT, self.store().delegates().tap().settle()).await.ok()?;
        self.dispatch_changes().await;
        let mut sessions = sessions.lock();
        for (id, resolution) in resolutions {
            if let Some(session) = sessions.all.get_mut(&id)
                && !resolution.spans.is_empty()
            {
                session.push(Item::Resolved(Box::new(resolution)));
            }
        }
        Some(scan_time)
    }
}

/// Resolves spans, which are in key order, from the locks in a view that was taken for `ts`. The
/// limits on reported old locks are divided by `sharers`.
fn resolve(
    view: &KvSnapshot,
    spans: &[(u64, KeyRange, Timestamp)],
    ts: Timestamp,
    sharers: usize,
) -> Result<Resolution, StorageError> {
    let mut resolution = Resolution::default();
    let Some(((_, first, _), (_, last, _))) = spans.first().zip(spans.last()) else {
        return Ok(resolution);
    };
    let whole = first.spanning(last);
    let (start, end) = bounds(&whole);
    let (mut locks, mut old_bytes) = (view.iter(Cf::Lock, start, end), 0);
    locks.seek_to_first();
    for (id, range, limit) in spans {
        if locks.valid()? && *locks.key() < range.start()[..] {
            locks.seek(range.start());
        }
        let mut resolved = *limit;
        let mut hold_back = |stored: &[u8], lock: &Lock| {
            if lock.changes_data() && !bug!(ResolvePastLocks) {
                resolved = resolved.min(lock.start_ts);
                if lock.start_ts.physical() + OLD_LOCK_MS <= ts.physical()
                    && resolution.old_locks.len() < MAX_OLD_LOCKS / sharers
                    && old_bytes < MAX_OLD_LOCK_BYTES / sharers
                {
                    let lock = Lock { secondaries: Vec::new(), ..lock.clone() };
                    old_bytes += stored.len() + lock.primary.len();
                    resolution.old_locks.push(lock.info(&Key::of_stored(stored)?.plain));
                }
            }
            Ok::<(), StorageError>(())
        };
        while locks.valid()? && range.is_above(locks.key()) {
            let lock = Lock::decode(locks.key(), locks.value())?;
            lock.holders().try_for_each(|holder| hold_back(locks.key(), holder))?;
            locks.next();
        }
        for found in Reader::new(view).range_locks(range, usize::MAX, Lock::changes_data)? {
            hold_back(&found.key.stored, &found.lock)?;
        }
        resolution.spans.push((*id, resolved));
    }
    Ok(resolution)
}
