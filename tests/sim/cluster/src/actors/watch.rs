//! Actors that watch all keys, replay the events, and compare the result with the cluster's data.
//!
//! | keys | invariant |
//! |---|---|
//! | transactional | at each resolved timestamp, the replayed state equals a snapshot at it |
//! | | each change comes once, in its key's order, before it is resolved, and with its previous value |
//! | raw | every value that a scan finds is delivered, unless a gap is announced for its key |
//! | both | after the faults the watch catches up with the cluster |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use esker_client::watch::{Change, ChangeKind, Event, Watch, WatchOptions};
use esker_client::{ClientError, ErrorKind, TxnClient};
use esker_model::{KeyRange, Timestamp};
use rand::RngExt as _;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Client;
use crate::history::text;

/// How long a watch may take to catch up after the faults have ended: twice the convergence
/// timeout.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);
/// The time between two scans of raw keys, and between two checks for the end of the faults.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(300);
/// A scan limit that no run reaches.
const MAX_PAIRS: u32 = 100_000;
const SCAN_PAIRS: u32 = 256;
/// A watch buffer so small that a few unresolved changes fill it.
const SMALL_BUFFER_BYTES: usize = 400;
/// A small buffer for a watch in commit order, which must still hold a whole transaction.
const SMALL_ORDERED_BUFFER_BYTES: usize = 12 << 10;

const EQUALS: &str = "a watcher's state is the cluster's at each resolved timestamp";
const IN_ORDER: &str = "a watch delivers each change once, and in order";
const CATCHES_UP: &str = "a watch catches up";

type State = BTreeMap<Bytes, Bytes>;

/// A value, and the timestamp from which it is gone. No event announces an expiry.
type Row = (Bytes, Option<Timestamp>);

fn value_at((value, expires): &Row, at: Timestamp) -> Option<Bytes> {
    expires.is_none_or(|expires| at < expires).then(|| value.clone())
}

/// The state that a watcher of transactional keys has built from its events.
#[derive(Default)]
struct Replay {
    /// `None` until a snapshot is complete.
    resolved: Option<Timestamp>,
    /// The rows as of `resolved`, including expired ones.
    state: BTreeMap<Bytes, Row>,
    /// The changes after `resolved`, oldest first for each key.
    unresolved: BTreeMap<Bytes, Vec<(Timestamp, Option<Row>)>>,
    last_transaction: (Timestamp, Timestamp),
}

impl Replay {
    fn take(&mut self, change: Change, has_previous: bool) -> Result<(), String> {
        let at = change.commit_ts.unwrap_or_default();
        let row = change.value.clone().map(|value| (value, change.expires_ts));
        let Some(resolved) = self.resolved else {
            let value = row.filter(|_| change.kind == ChangeKind::Existing);
            let is_new =
                value.is_some_and(|it| self.state.insert(change.key.clone(), it).is_none());
            return if is_new { Ok(()) } else { Err(format!("{change:?} in a snapshot")) };
        };
        let versions = self.unresolved.entry(change.key.clone()).or_default();
        let before = versions.last().cloned();
        let (last, previous) = before.unwrap_or((resolved, self.state.get(&change.key).cloned()));
        let previous = previous.and_then(|row| value_at(&row, at));
        if at <= last || has_previous && change.previous != previous {
            return Err(format!("{change:?} after {previous:?} at {last}"));
        }
        versions.push((at, row));
        Ok(())
    }

    fn resolve(&mut self, at: Timestamp) -> Result<(), String> {
        if let Some(before) = self.resolved.replace(at).filter(|before| *before >= at) {
            return Err(format!("{at} is resolved after {before}"));
        }
        for (key, versions) in &mut self.unresolved {
            let count = versions.partition_point(|(commit, _)| *commit <= at);
            match versions.drain(..count).next_back() {
                Some((_, Some(value))) => _ = self.state.insert(key.clone(), value),
                Some((_, None)) => _ = self.state.remove(key),
                None => {}
            }
        }
        self.unresolved.retain(|_, versions| !versions.is_empty());
        Ok(())
    }

    /// The pairs that a snapshot at the resolved timestamp must have.
    fn pairs(&self, at: Timestamp) -> State {
        self.state.iter().filter_map(|(key, row)| Some((key.clone(), value_at(row, at)?))).collect()
    }

    /// Applies an event. Returns the timestamp that it resolves, if any.
    fn apply(&mut self, event: Event, has_previous: bool) -> Result<Option<Timestamp>, String> {
        match event {
            Event::Change(change) => self.take(change, has_previous)?,
            Event::Transaction(commit) => {
                let this = (commit.commit_ts, commit.start_ts);
                if this <= std::mem::replace(&mut self.last_transaction, this) {
                    return Err(format!("{commit:?} comes late, or in parts"));
                }
                commit
                    .changes
                    .into_iter()
                    .try_for_each(|change| self.take(change, has_previous))?;
            }
            Event::Resolved(at) => return self.resolve(at).map(|()| Some(at)),
            other => return Err(format!("{other:?} of transactional keys")),
        }
        Ok(None)
    }
}

/// The first key in which two states differ.
fn difference(replayed: &State, read: &State) -> Option<String> {
    let key =
        replayed.keys().chain(read.keys()).find(|key| replayed.get(*key) != read.get(*key))?;
    Some(format!(
        "{} is {:?}, and was replayed as {:?}",
        text(key),
        read.get(key),
        replayed.get(key)
    ))
}

fn is_collected(error: &ClientError) -> bool {
    error.kind() == ErrorKind::Refused && error.to_string().contains("safe point")
}

impl Client<'_> {
    /// Completes [`CATCH_UP_TIMEOUT`] after the faults have ended.
    fn catch_up_timeout(&self) -> impl Future<Output = ()> + use<> {
        let mut stopped = self.work.stopped.clone();
        async move {
            let _ = stopped.wait_for(|stop| *stop).await.map(drop);
            sleep(CATCH_UP_TIMEOUT).await;
        }
    }

    fn is_stopped(&self) -> bool {
        *self.work.stopped.borrow()
    }

    fn count(&self, what: &str) {
        self.work.env.journal.count(what);
    }

    /// Watches until the faults are over and the watch has caught up.
    pub(super) async fn watch(&mut self, is_raw: bool) {
        let overdue = self.catch_up_timeout();
        let watching =
            async { if is_raw { self.watch_raw().await } else { self.watch_transactions().await } };
        let ended = tokio::select! {
            biased;
            ended = watching => ended,
            () = overdue => Err((CATCHES_UP, format!("not within {CATCH_UP_TIMEOUT:?}"))),
        };
        if let Err((invariant, what)) = ended {
            self.violated(invariant, format!("raw: {is_raw}: {what}"));
            let _ = self.work.stopped.clone().wait_for(|stop| *stop).await.map(drop);
        }
    }

    async fn watch_transactions(&mut self) -> Result<(), (&'static str, String)> {
        let client = TxnClient::new(self.client.clone().with_scan_page(SCAN_PAIRS));
        let (mut replay, mut end) = (Replay::default(), None);
        loop {
            let (is_ordered, has_previous) = (self.rng.random_bool(0.4), self.rng.random_bool(0.5));
            let mut options =
                WatchOptions::new().commit_order(is_ordered).previous_values(has_previous);
            if self.rng.random_bool(0.3) {
                let bytes =
                    if is_ordered { SMALL_ORDERED_BUFFER_BYTES } else { SMALL_BUFFER_BYTES };
                options = options.buffer_bytes(bytes);
            }
            options = replay.resolved.map_or(options.snapshot(true), |at| options.since(at));
            let state = if replay.resolved.is_some() { replay.state } else { BTreeMap::new() };
            replay = Replay { resolved: replay.resolved, state, ..Replay::default() };
            self.trace(format_args!("watches transactional keys: {options:?}"));
            let followed = match client.watch_with(KeyRange::all(), options).await {
                Ok(watch) => {
                    self.follow(&client, watch, &mut replay, has_previous, &mut end).await?
                }
                Err(error) => Err(error),
            };
            match followed {
                Ok(true) => return Ok(()),
                Ok(false) => self.count("watches resumed"),
                Err(error) if is_collected(&error) => {
                    self.count("watches passed by the safe point");
                    replay.resolved = None;
                }
                Err(error) if error.to_string().contains("exceeds the watch's buffer") => {}
                Err(error) if is_fenced(&error.to_string()) => self.count("watches fenced"),
                Err(error)
                    if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Conflict) => {}
                Err(error) => return Err(("a watch goes on", error.to_string())),
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Checks the events of one watch. Returns `true` when it has caught up with `end`, a timestamp
    /// from after the faults. Returns `false` when it drops the watch on purpose, so that the
    /// caller resumes it.
    async fn follow(
        &mut self,
        client: &TxnClient,
        mut watch: Watch,
        replay: &mut Replay,
        has_previous: bool,
        end: &mut Option<Timestamp>,
    ) -> Result<Result<bool, ClientError>, (&'static str, String)> {
        let resume_at =
            Instant::now() + Duration::from_millis(self.rng.random_range(2_000..25_000));
        loop {
            let event = match watch.next().await {
                Ok(event) => event,
                Err(error) => return Ok(Err(error)),
            };
            match &event {
                Event::Change(change) if change.kind != ChangeKind::Existing => {
                    self.count("changes watched")
                }
                Event::Transaction(_) => self.count("transactions watched"),
                _ => {}
            }
            let Some(at) = replay.apply(event, has_previous).map_err(|what| (IN_ORDER, what))?
            else {
                continue;
            };
            // Retry until the snapshot can be read, unless its versions have been collected or
            // fenced.
            let read = loop {
                match client.snapshot(at).scan("", "", MAX_PAIRS).await {
                    Ok(pairs) => break Some(pairs.into_iter().collect::<State>()),
                    Err(error) if is_collected(&error) || is_fenced(&error.to_string()) => {
                        break None;
                    }
                    Err(_) => sleep(RETRY_PAUSE).await,
                }
            };
            self.trace(format_args!("has {} keys at {at}", replay.state.len()));
            match read.as_ref().map(|read| difference(&replay.pairs(at), read)) {
                Some(Some(what)) => return Err((EQUALS, format!("at {at}, {what}"))),
                Some(None) => self.count("resolved timestamps checked"),
                None => self.count("resolved timestamps collected unchecked"),
            }
            if end.is_none() && self.is_stopped() {
                *end = client.timestamp().await.ok();
            }
            if read.is_some() && end.is_some_and(|end| at >= end) {
                return Ok(Ok(true));
            }
            if Instant::now() >= resume_at {
                return Ok(Ok(false));
            }
        }
    }

    async fn watch_raw(&mut self) -> Result<(), (&'static str, String)> {
        loop {
            match self.follow_raw().await {
                Err((_, error)) if is_fenced(&error) => self.count("watches fenced"),
                ended => return ended,
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn follow_raw(&mut self) -> Result<(), (&'static str, String)> {
        let client = self.client.clone().with_scan_page(SCAN_PAIRS);
        let failed = |error: ClientError| ("a watch goes on", error.to_string());
        let mut watch = loop {
            match client.watch(KeyRange::all()).await {
                Ok(watch) => break watch,
                Err(error) if error.kind() == ErrorKind::Unavailable => sleep(RETRY_PAUSE).await,
                Err(error) => return Err(failed(error)),
            }
        };
        let (mut state, mut is_synced) = (State::new(), false);
        // The pairs that the watch has delivered, and those that it still owes because a scan found
        // them.
        let (mut delivered, mut owed) = (BTreeSet::new(), BTreeSet::<(Bytes, Bytes)>::new());
        loop {
            let until = Instant::now() + CHECK_INTERVAL;
            while let Ok(event) = timeout_at(until, watch.next()).await {
                match event.map_err(failed)? {
                    Event::Change(Change { key, value: Some(value), .. }) => {
                        self.count("raw changes watched");
                        state.insert(key.clone(), value.clone());
                        delivered.insert((key, value));
                    }
                    Event::Change(Change { key, kind, .. }) => {
                        state.remove(&key);
                        if kind == ChangeKind::Expire {
                            self.count("expiries watched");
                        }
                    }
                    Event::RangeDeleted(range) => state.retain(|key, _| !range.contains(key)),
                    Event::Gap(range) => {
                        self.count("gaps announced");
                        self.trace(format_args!("has a gap in {range:?}"));
                        state.retain(|key, _| !range.contains(key));
                        owed.retain(|(key, _)| !range.contains(key));
                        is_synced = false;
                    }
                    Event::Synced => is_synced = true,
                    other => return Err((IN_ORDER, format!("{other:?} of raw keys"))),
                }
            }
            if !is_synced {
                continue;
            }
            let Ok(Ok(pairs)) = timeout(CHECK_INTERVAL, client.scan("", "", MAX_PAIRS)).await
            else {
                continue;
            };
            let read: State = pairs.iter().cloned().collect();
            owed.extend(pairs);
            owed.retain(|pair| !delivered.contains(pair));
            if self.is_stopped() {
                match (difference(&state, &read), owed.first()) {
                    (None, None) => return Ok(()),
                    (what, pair) => self.trace(format_args!("is behind: {what:?}; owed: {pair:?}")),
                }
            }
        }
    }
}

/// Whether an error says that a rehearsal's restore fences some of the keys, or did at the timestamp of a read.
fn is_fenced(error: &str) -> bool {
    error.contains("and fences these keys") || error.contains("was writing these keys")
}
