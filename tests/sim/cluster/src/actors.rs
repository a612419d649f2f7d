//! The simulated clients. Each repeats one kind of operation, and records the results in the
//! history.

mod backup;
pub mod hot_keys;
mod transact;
mod watch;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_client::kv::{KeyTtl, Pair};
use esker_client::{ClientError, KvClient, PlacementClient};
use esker_rpc::proto::kvrpcpb::{Context, RawGetRequest};
use esker_rpc::service::{Caller, Reply, Request, StoreResponse, StoreService as _};
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;
use tokio::sync::OnceCell;
use tokio::sync::watch::Receiver;
use tokio::time::Instant;

use crate::history::{History, Operation, Ticket, Value, decode, encode, text};
use crate::network::Host;
use crate::operator::connect;
use crate::plan::Actor;
use crate::world::Environment;

/// How long one operation may take.
const DEADLINE: Duration = Duration::from_secs(6);
/// How far an operation on keys may overrun its deadline.
const GRACE: Duration = Duration::from_millis(500);
/// The prefix of keys that have a time to live. They sort after all other raw keys.
pub const EXPIRING: &[u8] = b"t";

/// A set of disjoint ranges of numbers, as a map from each range's start to its end.
#[derive(Default)]
struct Ranges(BTreeMap<u64, u64>);

impl Ranges {
    fn has(&self, number: u64) -> bool {
        self.0.range(..=number).next_back().is_some_and(|(_, end)| number < *end)
    }

    /// Adds a range, or returns the one that it overlaps.
    fn insert(&mut self, issued: Range<u64>) -> Result<(), Range<u64>> {
        let before = self.0.range(..issued.end).next_back();
        if let Some((start, end)) = before.filter(|(_, end)| **end > issued.start) {
            return Err(*start..*end);
        }
        self.0.insert(issued.start, issued.end);
        Ok(())
    }
}

/// The timestamps and ids that placement has issued. None may be issued twice.
#[derive(Default)]
pub struct Issued {
    /// The highest timestamp that any client has received.
    timestamp: u64,
    timestamps: Ranges,
    ids: Ranges,
}

impl Issued {
    /// Whether a client has allocated this id. If so, no region or peer may have it.
    pub fn has(&self, id: u64) -> bool {
        self.ids.has(id)
    }
}

/// One running actor.
pub struct Work {
    pub number: u32,
    pub actor: Actor,
    /// The host of the client program that the actor belongs to.
    pub host: Host,
    /// The program's client, which its actors share. It is set once placement is reachable.
    pub client: Arc<OnceCell<KvClient>>,
    pub env: Environment,
    pub issued: Arc<Mutex<Issued>>,
    pub stopped: Receiver<bool>,
    pub seed: u64,
    /// How far two wall clocks may be apart.
    pub skew: Duration,
    /// See [`Plan::expiry_delay`](crate::plan::Plan::expiry_delay).
    pub expiry_delay: Duration,
}

/// The result of probing a key that has a time to live.
#[derive(Clone, Copy, Debug)]
enum TtlState {
    Gone,
    Here,
    Left(Duration),
    ForEver,
}

/// The outcome of a write.
enum Outcome {
    Done,
    Failed,
    Unknown,
}

fn outcome<T>(response: &Result<T, ClientError>) -> Outcome {
    match response {
        Ok(_) => Outcome::Done,
        Err(ClientError::OutcomeUnknown { .. }) => Outcome::Unknown,
        Err(_) => Outcome::Failed,
    }
}

impl Work {
    /// Repeats the actor's operation until it is told to stop.
    pub async fn run(mut self) {
        let mut rng = ChaCha8Rng::seed_from_u64(self.seed ^ (u64::from(self.number) + 1) << 32);
        let page = rng.random_range(1..=4);
        let connecting = async {
            let placement = connect(&self.env, self.host).await;
            KvClient::new(placement, []).with_deadline(DEADLINE).with_scan_page(page)
        };
        let client = tokio::select! {
            biased;
            _ = self.stopped.wait_for(|stop| *stop) => return,
            client = self.client.get_or_init(|| connecting) => client.clone(),
        };
        let host = self.host;
        let rng = &mut rng;
        let mut client = Client {
            work: &self,
            host,
            client,
            rng,
            drawn: 0,
            has_own_region: false,
            session: None,
        };
        while !*self.stopped.borrow() {
            let pause = client.rng.random_range(0..150);
            tokio::time::sleep(Duration::from_millis(pause)).await;
            client.act().await;
        }
    }
}

struct Client<'a> {
    work: &'a Work,
    host: Host,
    client: KvClient,
    rng: &'a mut ChaCha8Rng,
    /// How many private keys, or key ranges, this actor has used so far.
    drawn: u32,
    /// Whether the split has been made that gives the actor's hot keys, or the parts of its
    /// sequence, their own regions.
    has_own_region: bool,
    /// Created by the actor's first transaction.
    session: Option<esker_histories::Session>,
}

impl Client<'_> {
    fn history(&self) -> parking_lot::MutexGuard<'_, History> {
        self.work.env.history.lock()
    }

    fn trace(&self, what: impl std::fmt::Display) {
        self.work.env.journal.trace(self.host, what);
    }

    fn violated(&self, invariant: &'static str, what: String) {
        self.work.env.journal.violated(invariant, format!("{}: {what}", self.host));
    }

    /// Awaits an operation on keys, and reports a violation if it overruns its deadline.
    async fn timed<T>(&self, operation: impl Future<Output = T>) -> T {
        let began = Instant::now();
        let response = operation.await;
        let took = began.elapsed();
        if took > DEADLINE + GRACE {
            let what = format!("{took:?} after it began, of at most {DEADLINE:?}");
            self.violated("an operation ends in time", what);
        }
        response
    }

    fn position(&mut self) -> usize {
        let positions = self.history().positions();
        self.rng.random_range(0..positions)
    }

    fn key(&mut self) -> Bytes {
        let position = self.position();
        self.history().key(position)
    }

    async fn act(&mut self) {
        match self.work.actor {
            Actor::Put => self.put().await,
            Actor::Get => self.get().await,
            Actor::Swap => self.swap().await,
            Actor::Delete => self.delete().await,
            Actor::DeleteRange => self.delete_range().await,
            Actor::Batch => self.batch().await,
            Actor::Scan => self.scan().await,
            Actor::TimeToLive => self.time_to_live().await,
            Actor::Oracle => self.oracle().await,
            Actor::FollowerRead => self.follower_read().await,
            Actor::HotKeys(hot_keys) => self.read_hot_keys(hot_keys).await,
            Actor::Transact { workload, pause_ms } => self.transact(workload, pause_ms).await,
            Actor::Play(role) => self.play(role).await,
            Actor::CollectCarelessly { pause_ms } => self.collect_carelessly(pause_ms).await,
            Actor::Collect { pause_ms } => self.collect(pause_ms).await,
            Actor::BackUp(task) => self.back_up(task).await,
            Actor::Watch { is_raw } => self.watch(is_raw).await,
        }
    }

    /// Decodes the bytes that a read found into the number of the write that produced them.
    fn value(&self, key: &[u8], found: Option<&Bytes>) -> Option<Value> {
        let bytes = found?;
        let value = decode(bytes);
        if value.is_none() {
            let what = format!("{} is {:?}", text(key), text(bytes));
            self.violated("a value is what somebody wrote", what);
        }
        value
    }

    fn conclude(&self, tickets: Vec<Ticket>, operation: &Operation, outcome: &Outcome) {
        let mut history = self.history();
        for ticket in tickets {
            match outcome {
                Outcome::Done => history.finish(ticket, operation.clone()),
                Outcome::Failed => history.fail(ticket),
                Outcome::Unknown => history.mark_unknown(ticket, operation.clone()),
            }
        }
    }

    fn trace_write<T>(&self, what: &str, response: &Result<T, ClientError>) {
        match response {
            Ok(_) => self.trace(what),
            Err(error) => self.trace(format_args!("{what}: {error}")),
        }
    }

    async fn put(&mut self) {
        let key = self.key();
        let value = self.history().fresh_value();
        let operation = Operation::Write(Some(value));
        let Some(ticket) = self.history().begin(&key, operation.clone()) else { return };
        let response = self.timed(self.client.put(key.clone(), encode(value))).await;
        self.trace_write(&format!("put {} {value}", text(&key)), &response);
        self.conclude(vec![ticket], &operation, &outcome(&response));
    }

    async fn get(&mut self) {
        let key = self.key();
        self.read(&key).await;
    }

    /// Reads a key. Returns `None` if the read failed or was skipped.
    async fn read(&mut self, key: &Bytes) -> Option<Option<Value>> {
        let ticket = self.history().begin(key, Operation::Read(None))?;
        let response = self.timed(self.client.get(key.clone())).await;
        match response {
            Ok(found) => {
                let value = self.value(key, found.as_ref());
                self.trace(format_args!("get {} {value:?}", text(key)));
                self.history().finish(ticket, Operation::Read(value));
                Some(value)
            }
            Err(error) => {
                self.trace(format_args!("get {}: {error}", text(key)));
                self.history().fail(ticket);
                None
            }
        }
    }

    async fn swap(&mut self) {
        let key = self.key();
        let Some(expected) = self.read(&key).await else { return };
        // One swap in ten expects the key to be absent, so that some swaps fail.
        let expected = match self.rng.random_range(0..10) {
            0 => None,
            _ => expected,
        };
        let new = self.history().fresh_value();
        let swap = |outcome| Operation::Swap { expected, new, outcome };
        let Some(ticket) = self.history().begin(&key, swap(None)) else { return };
        let asked = expected.map(encode);
        let swapping = self.client.compare_and_swap(key.clone(), asked, encode(new));
        let response = self.timed(swapping).await;
        let what = format!("swap {} {expected:?} for {new}", text(&key));
        let mut history = match &response {
            Ok(swapped) => {
                let before = self.value(&key, swapped.previous.as_ref());
                self.trace(format_args!("{what}: {} over {before:?}", swapped.swapped));
                let mut history = self.history();
                history.finish(ticket, swap(Some((before, swapped.swapped))));
                return;
            }
            Err(error) => {
                self.trace(format_args!("{what}: {error}"));
                self.history()
            }
        };
        match outcome(&response) {
            Outcome::Unknown => history.mark_unknown(ticket, swap(None)),
            Outcome::Failed | Outcome::Done => history.fail(ticket),
        }
    }

    async fn delete(&mut self) {
        let key = self.key();
        let operation = Operation::Write(None);
        let Some(ticket) = self.history().begin(&key, operation.clone()) else { return };
        let response = self.timed(self.client.delete(key.clone())).await;
        self.trace_write(&format!("delete {}", text(&key)), &response);
        self.conclude(vec![ticket], &operation, &outcome(&response));
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(0..400))).await;
    }

    /// Picks a random range. Each bound is a key, or lies between two keys.
    fn bounds(&mut self) -> (Bytes, Bytes) {
        let (first, second) = (self.key(), self.key());
        let (start, end) = if first <= second { (first, second) } else { (second, first) };
        let after = |key: &Bytes| Bytes::from([key, &b"\0"[..]].concat());
        match self.rng.random_range(0..5) {
            0 => (start, after(&end)),
            1 if start < end => (after(&start), end),
            // An empty start means the first key.
            2 => (Bytes::new(), end),
            _ => (start, end),
        }
    }

    async fn delete_range(&mut self) {
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(500..2_500))).await;
        let (start, end) = self.bounds();
        let ticket = self.history().begin_range(&start, &end, Operation::Write(None));
        let response = self.client.delete_range(esker_client::range::between(&start, &end)).await;
        self.trace_write(&format!("delete [{}, {})", text(&start), text(&end)), &response);
        let is_done = match outcome(&response) {
            Outcome::Done => Some(true),
            Outcome::Failed => Some(false),
            Outcome::Unknown => None,
        };
        self.history().end_range(&ticket, is_done);
    }

    async fn batch(&mut self) {
        let mut keys: Vec<Bytes> = (0..self.rng.random_range(1..5)).map(|_| self.key()).collect();
        keys.sort();
        keys.dedup();
        match self.rng.random_range(0..5) {
            0 | 1 => return self.batch_get(keys).await,
            2 => return self.batch_delete(keys).await,
            _ => {}
        }
        let mut begun = Vec::new();
        let mut pairs: Vec<Pair> = Vec::new();
        for key in keys {
            let value = self.history().fresh_value();
            let operation = Operation::Write(Some(value));
            let Some(ticket) = self.history().begin(&key, operation.clone()) else { continue };
            begun.push((ticket, operation));
            pairs.push((key, encode(value)));
        }
        let what: Vec<String> = pairs.iter().map(|(key, _)| text(key)).collect();
        let response = self.timed(self.client.batch_put(pairs)).await;
        self.trace_write(&format!("put {}", what.join(", ")), &response);
        let outcome = outcome(&response);
        for (ticket, operation) in begun {
            self.conclude(vec![ticket], &operation, &outcome);
        }
    }

    async fn batch_delete(&mut self, keys: Vec<Bytes>) {
        let operation = Operation::Write(None);
        let begun: Vec<Ticket> =
            keys.iter().filter_map(|key| self.history().begin(key, operation.clone())).collect();
        let what: Vec<String> = keys.iter().map(|key| text(key)).collect();
        let response = self.timed(self.client.batch_delete(keys)).await;
        self.trace_write(&format!("delete {}", what.join(", ")), &response);
        self.conclude(begun, &operation, &outcome(&response));
    }

    async fn batch_get(&mut self, keys: Vec<Bytes>) {
        let begun: Vec<Ticket> = keys
            .iter()
            .filter_map(|key| self.history().begin(key, Operation::Read(None)))
            .collect();
        let response = self.timed(self.client.batch_get(keys)).await;
        self.conclude_reads(begun, response, "get many");
    }

    /// Records a read for each ticket: the value in the response, or absence if the response lacks
    /// the key.
    fn conclude_reads(
        &self,
        begun: Vec<Ticket>,
        response: Result<Vec<Pair>, ClientError>,
        what: &str,
    ) {
        let pairs = match response {
            Ok(pairs) => pairs,
            Err(error) => {
                self.trace(format_args!("{what}: {error}"));
                let mut history = self.history();
                return begun.into_iter().for_each(|ticket| history.fail(ticket));
            }
        };
        let found: BTreeMap<Bytes, Option<Value>> =
            pairs.iter().map(|(key, value)| (key.clone(), self.value(key, Some(value)))).collect();
        let seen: Vec<String> =
            found.iter().map(|(key, value)| format!("{}={value:?}", text(key))).collect();
        self.trace(format_args!("{what}: {}", seen.join(" ")));
        let mut history = self.history();
        for ticket in begun {
            let value = found.get(&ticket.key).copied().flatten();
            history.finish(ticket, Operation::Read(value));
        }
    }

    async fn scan(&mut self) {
        let (start, mut end) = self.bounds();
        if self.rng.random_bool(0.2) {
            // An empty end means the last key.
            end = Bytes::new();
        }
        let limit = self.rng.random_range(1..20);
        let reverse = self.rng.random_bool(0.4);
        let begun = self.history().begin_all(&start, &end, &Operation::Read(None));
        let response = if reverse {
            self.client.scan_reverse(end.clone(), start.clone(), limit).await
        } else {
            self.client.scan(start.clone(), end.clone(), limit).await
        };
        let direction = if reverse { "backwards " } else { "" };
        let what = format!("scan {direction}[{}, {}) {limit}", text(&start), text(&end));
        let Ok(pairs) = response else {
            return self.conclude_reads(begun, response, &what);
        };
        let keys: Vec<&Bytes> = pairs.iter().map(|(key, _)| key).collect();
        let in_order = if reverse {
            keys.windows(2).all(|pair| pair[0] > pair[1])
        } else {
            keys.windows(2).all(|pair| pair[0] < pair[1])
        };
        let is_inside = keys.iter().all(|key| **key >= start && (end.is_empty() || **key < end));
        if !in_order || !is_inside || keys.len() > limit as usize {
            let keys: Vec<String> = keys.iter().map(|key| text(key)).collect();
            self.violated("a scan is in order", format!("{what}: {}", keys.join(" ")));
        }
        // A scan that reached its limit says nothing about the keys beyond its last pair.
        let covered = match (keys.last(), keys.len() == limit as usize) {
            (Some(last), true) => {
                if reverse {
                    ((*last).clone(), None)
                } else {
                    (start.clone(), Some((*last).clone()))
                }
            }
            _ => (start.clone(), None),
        };
        let is_covered =
            |key: &Bytes| *key >= covered.0 && covered.1.as_ref().is_none_or(|last| key <= last);
        let (inside, outside): (Vec<_>, Vec<_>) =
            begun.into_iter().partition(|ticket| is_covered(&ticket.key));
        {
            let mut history = self.history();
            outside.into_iter().for_each(|ticket| history.fail(ticket));
        }
        // Keys with a time to live are not in the history.
        let pairs = pairs.into_iter().filter(|(key, _)| !key.starts_with(EXPIRING)).collect();
        self.conclude_reads(inside, Ok(pairs), &what);
    }

    /// Writes a value with a time to live, and checks that it expires on time.
    async fn time_to_live(&mut self) {
        self.drawn += 1;
        let number = self.work.number;
        let key = Bytes::from([EXPIRING, format!("{number}/{}", self.drawn).as_bytes()].concat());
        let skew = self.work.skew;
        let ttl = skew.as_secs() + self.rng.random_range(2..5);
        let lives = Duration::from_secs(ttl);
        let began = Instant::now();
        let response = self.timed(self.client.put_with_ttl(key.clone(), "here", ttl)).await;
        let ended = Instant::now();
        self.trace_write(&format!("put {} for {ttl} s", text(&key)), &response);
        if response.is_err() {
            return;
        }
        let last_moment = ended + lives + skew + self.work.expiry_delay;
        let journal = self.work.env.journal.clone();
        let violated = |what: &str| {
            journal.violated("a value lives as long as it was told to", what.to_owned());
        };
        while !*self.work.stopped.borrow() {
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(300..2_000))).await;
            let asked = Instant::now();
            let Some(life) = self.probe_ttl(&key).await else { continue };
            let responded = Instant::now();
            self.trace(format_args!("{} is {life:?}", text(&key)));
            match life {
                TtlState::Gone if responded + skew < began + lives => {
                    violated(&format!("{} is gone too early", text(&key)));
                }
                TtlState::ForEver => violated(&format!("{} lives for ever", text(&key))),
                TtlState::Here | TtlState::Left(_) if asked > last_moment => {
                    violated(&format!("{} is still there", text(&key)));
                }
                TtlState::Gone => {
                    tokio::time::sleep_until(last_moment).await;
                    return self.swap_expired(&key).await;
                }
                TtlState::Here => {}
                TtlState::Left(left) => {
                    let latest = (last_moment).saturating_duration_since(asked);
                    if left > latest {
                        violated(&format!("{} has {left:?} left", text(&key)));
                    }
                }
            }
        }
    }

    /// Probes an expiring key with a TTL query, a get or a scan, chosen at random.
    async fn probe_ttl(&mut self, key: &Bytes) -> Option<TtlState> {
        let found = match self.rng.random_range(0..3) {
            0 => {
                return match self.client.get_ttl(key.clone()).await.ok()? {
                    KeyTtl::NotFound => Some(TtlState::Gone),
                    KeyTtl::Never => Some(TtlState::ForEver),
                    KeyTtl::Left(left) => Some(TtlState::Left(left)),
                };
            }
            1 => self.client.get(key.clone()).await.ok()?,
            _ => {
                let after = Bytes::from([key, &b"\0"[..]].concat());
                let pairs = self.client.scan(key.clone(), after, 2).await.ok()?;
                pairs.into_iter().next().map(|(_, value)| value)
            }
        };
        match found.as_deref() {
            None => Some(TtlState::Gone),
            Some(b"here") => Some(TtlState::Here),
            Some(other) => {
                let what = format!("{} is {:?}", text(key), text(other));
                self.violated("a value is what somebody wrote", what);
                None
            }
        }
    }

    /// Checks that compare-and-swap treats a key as absent once it has expired by every clock.
    async fn swap_expired(&mut self, key: &Bytes) {
        let response = self.client.compare_and_swap(key.clone(), None, "again").await;
        match response {
            Ok(swapped) if swapped.swapped && swapped.previous.is_none() => {
                self.trace(format_args!("swap {} for another", text(key)));
            }
            Ok(swapped) => {
                let what = format!("{} had {:?} for a swap", text(key), swapped.previous);
                self.violated("a value lives as long as it was told to", what);
            }
            Err(error) => self.trace(format_args!("swap {} for another: {error}", text(key))),
        }
    }

    async fn oracle(&mut self) {
        let placement: PlacementClient = self.client.placement().clone();
        if self.rng.random_bool(0.3) {
            let count = self.rng.random_range(1..40);
            let Ok(ids) = placement.alloc_id(count).await else { return };
            self.trace(format_args!("ids {ids:?}"));
            let overlaps = self.work.issued.lock().ids.insert(ids.clone());
            if let Err(before) = overlaps {
                self.violated("an id is given once", format!("{ids:?} after {before:?}"));
            }
            return;
        }
        let before = self.work.issued.lock().timestamp;
        // Concurrent requests are batched into one call, so this also tests how its response is
        // divided.
        let counts: [u32; 3] = std::array::from_fn(|_| self.rng.random_range(1..100));
        let asking = counts.map(|count| {
            let placement = placement.clone();
            async move { (count, placement.tso(count).await) }
        });
        for (count, response) in futures_util::future::join_all(asking).await {
            let Ok(last) = response else { continue };
            let issued = (last.0 + 1).saturating_sub(u64::from(count))..last.0 + 1;
            self.trace(format_args!("timestamps {issued:?}"));
            let overlaps = {
                let mut all = self.work.issued.lock();
                all.timestamp = all.timestamp.max(last.0);
                all.timestamps.insert(issued.clone())
            };
            if let Err(other) = overlaps {
                self.violated("a timestamp is given once", format!("{issued:?} after {other:?}"));
            }
            if issued.start <= before {
                self.violated("timestamps go forward", format!("{issued:?} after {before}"));
            }
        }
    }

    /// Reads from a random replica of a region, as a client that offloads the leader does.
    async fn follower_read(&mut self) {
        let key = self.key();
        let store_slots: Vec<_> = self.work.env.store_slots.lock().values().cloned().collect();
        let Some(store_slot) = store_slots.choose(self.rng).cloned() else { return };
        let Some(storage) = store_slot.get() else { return };
        let store = storage.store().store_id();
        let regions = storage.store().delegates().descriptors();
        drop(storage);
        let Some(region) = regions.iter().find(|region| region.contains(&key)) else { return };
        let Some(peer) = region.peer_on(store) else { return };
        let context = Context {
            region_id: region.id.0,
            region_epoch: Some(region.epoch.into()),
            peer: Some((*peer).into()),
            replica_read: true,
            ..Context::default()
        };
        let request =
            RawGetRequest { context: Some(context), key: key.clone(), ..RawGetRequest::default() };
        let Some(ticket) = self.history().begin(&key, Operation::Read(None)) else { return };
        let asked = store_slot.handle(Request::RawGet(request), Caller::default());
        let response = tokio::time::timeout(Duration::from_secs(3), asked).await;
        let response = match response {
            Ok(Ok(StoreResponse { reply: Reply::RawGet(response), .. }))
                if response.region_error.is_none() && response.error.is_empty() =>
            {
                response
            }
            _ => return self.history().fail(ticket),
        };
        let found = (!response.not_found).then_some(response.value);
        let value = self.value(&key, found.as_ref());
        self.trace(format_args!("get {} from store {store} {value:?}", text(&key)));
        self.history().finish(ticket, Operation::Read(value));
    }
}
