//! The commit. All keys are *prewritten* at the same time: each gets a lock with its new value.
//!
//! | kind | when | committed as soon as |
//! |---|---|---|
//! | one phase | all keys fit into one request | that request is applied. It writes versions, and no locks |
//! | async | few keys, which the primary's lock lists | every key is prewritten. The timestamp is the largest that a store has returned |
//! | two phases | otherwise, or if a store asks for that | the primary's lock is turned into a version, at a fresh timestamp |
//!
//! The other locks become versions in the background.
//!
//! A transaction's reads must be [validated](super::validate) at its commit timestamp. An async commit
//! is committed once its last lock is written, so that cannot wait until after the prewrite.
//!
//! | reads to validate | the commit |
//! |---|---|
//! | none | is as above |
//! | in the region of the writes | is one request, in which the store validates |
//! | elsewhere | first validates at a fresh timestamp, and then asks for exactly that timestamp in one phase or async |
//! | of a large transaction, or if that timestamp is not granted | has two phases, and validates between them |
//!
//! Range deletions and versionstamped keys commit in one phase or in two, and never async.
//!
//! A lost request may be applied at any time. If lost requests could still fulfil the condition in
//! the last column, the outcome is unknown and nothing is rolled back (tidb#20976). It becomes
//! known if a store returns an error that every attempt would meet, such as a newer version.
//! Another transaction's lock is not such an error, because it may go away, so after that conflict
//! the client settles the outcome at once.
//!
//! A commit that is dropped, or whose outcome stays unknown, is settled in the background. Its locks
//! would otherwise block readers until they expire.

mod prewrite;
mod primary;
mod stamps;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use esker_model::{Feature, KeyRange, Timestamp};
use esker_mutants::bug;
use esker_rpc::proto::kvrpcpb::{CommitRequest, Mutation, PrewriteRequest};
use tokio::time::Instant;

use super::pessimistic::Locks;
use super::range_set::{MAX_REQUEST_RANGES, RangeSet};
use super::read_set::Reads;
use super::validate::Validation;
use super::{TxnClient, TxnOptions, key_size};
use crate::error::{ClientError, ErrorKind};
use crate::kv::{RegionRequest, unknown};

pub(super) use stamps::{Stamped, anchor, placeholder_key};

/// The most keys in an async commit. The primary's lock lists them, and resolving it reads them
/// all.
pub const MAX_ASYNC_KEYS: usize = 256;
/// The largest total size of those keys.
pub const MAX_ASYNC_KEY_BYTES: usize = 4 << 10;

/// During an upgrade, commits ask for the cluster version at most this often.
const MAX_VERSION_AGE: Duration = Duration::from_secs(1);

/// What a transaction commits.
pub(super) struct Work {
    /// At least one, and one for each key.
    pub(super) mutations: Vec<Mutation>,
    pub(super) stamped: Vec<Stamped>,
    pub(super) deleted: Vec<KeyRange>,
    /// The ranges on which the transaction may hold pessimistic locks.
    pub(super) locked: RangeSet,
    /// `None` if there is nothing to validate.
    pub(super) reads: Option<Reads>,
}

/// How the prewrites may commit the transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    /// In one phase if one request has all keys, and otherwise async if the transaction is small.
    ByKeys,
    /// In one phase, by a request that also has the ranges, the stamps and any unvalidated reads.
    OneRegion,
    /// Not at all.
    TwoPhases,
}

pub(super) struct Commit<'a> {
    client: &'a TxnClient,
    start: Timestamp,
    options: TxnOptions,
    began: Instant,
    /// `None` unless the transaction holds a pessimistic lock.
    locks: Option<&'a Locks>,
    /// The first `unstamped` are in key order. The versionstamped keys follow once they have a stamp.
    mutations: Vec<Mutation>,
    unstamped: usize,
    stamped: Vec<Stamped>,
    deleted: Vec<KeyRange>,
    locked: RangeSet,
    reads: Option<Reads>,
    primary: Bytes,
    protocol: Protocol,
    is_async: bool,
    /// The least commit timestamp.
    least: Timestamp,
    /// The only timestamp at which the prewrites may commit the transaction.
    exact: Option<Timestamp>,
    /// Whether the reads are validated at `exact`.
    is_validated: bool,
    /// Whether readers cannot push the primary's lock.
    is_pinned: bool,
    /// Whether a request has asked for a commit in one phase.
    tried_one_phase: AtomicBool,
    /// Whether locks may have been written for which no background task is responsible yet.
    is_unfinished: bool,
}

/// What is known of the prewrites so far.
#[derive(Default)]
struct Progress {
    /// The keys that are prewritten.
    written: Vec<Bytes>,
    /// The keys of requests that were lost, and have not succeeded since.
    ambiguous: BTreeSet<Bytes>,
    /// Whether a request for a commit in one phase was lost.
    may_be_done: bool,
    /// Whether a store has responded with an error that every attempt would meet.
    is_refuted: bool,
    /// Whether a store has fallen back to two-phase commit.
    has_two_phases: bool,
    /// The largest timestamp that a store has returned.
    commit: Timestamp,
    /// Whether a store has committed all keys.
    is_done: bool,
    /// Whether the deleted ranges may have pessimistic locks.
    is_fenced: bool,
    /// Whether a store has refused the timestamp of the versionstamped keys, and written nothing.
    is_stamp_refused: bool,
}

/// The size that a key adds to a prewrite.
fn prewrite_size(key: &Bytes, value_bytes: usize, primary: &[u8]) -> usize {
    key_size(key) + value_bytes + primary.len()
}

impl TxnClient {
    /// The number of leading writes that one transaction would commit in one phase, because they
    /// share a region and fit into one request. A value of `None` is a deletion.
    ///
    /// The count is at least 1 if there is a write. It is too high if the region has split since
    /// this client cached it.
    ///
    /// # Errors
    /// Fails if placement does not name the first key's region in time.
    #[doc(hidden)]
    pub async fn one_phase_count(
        &self,
        writes: &BTreeMap<Bytes, Option<Bytes>>,
    ) -> Result<usize, ClientError> {
        let Some(first) = writes.keys().next() else { return Ok(0) };
        let route = self.kv.locate::<PrewriteRequest>(first).await?;
        let mut bytes = 0;
        let fitting = writes.iter().take_while(|(key, value)| {
            bytes += prewrite_size(key, value.as_ref().map_or(0, Bytes::len), first);
            bytes <= PrewriteRequest::MAX_BYTES
                && route.contains(&self.kv.routing_key::<PrewriteRequest>(key))
        });
        Ok(fitting.count().max(1))
    }
}

impl<'a> Commit<'a> {
    pub(super) fn new(
        client: &'a TxnClient,
        start: Timestamp,
        options: TxnOptions,
        began: Instant,
        work: Work,
        locks: Option<&'a Locks>,
    ) -> Self {
        let Work { mut mutations, stamped, deleted, locked, reads } = work;
        mutations.sort_by(|a, b| a.key.cmp(&b.key));
        assert!(!mutations.is_empty(), "a commit has at least one mutation");
        let is_async = options.async_commit
            && stamped.is_empty()
            && deleted.is_empty()
            && mutations.len() <= MAX_ASYNC_KEYS
            && mutations.iter().map(|it| it.key.len()).sum::<usize>() <= MAX_ASYNC_KEY_BYTES;
        let primary = locks.and_then(|locks| locks.primary.as_ref());
        Commit {
            client,
            start,
            options,
            began,
            locks,
            primary: primary.unwrap_or(&mutations[0].key).clone(),
            unstamped: mutations.len(),
            mutations,
            is_pinned: !stamped.is_empty(),
            stamped,
            deleted,
            is_unfinished: !locked.is_empty(),
            locked,
            reads,
            protocol: Protocol::ByKeys,
            is_async,
            least: start.next(),
            exact: None,
            is_validated: false,
            tried_one_phase: AtomicBool::new(false),
        }
    }

    pub(super) async fn run(mut self) -> Result<Timestamp, ClientError> {
        let (client, primary, start) = (self.client, self.primary.clone(), self.start);
        // A transaction that holds locks has its heartbeat already.
        let (needs_heartbeat, ttl) = (self.locks.is_none(), self.options.lock_ttl);
        let protocol = std::pin::pin!(async {
            tokio::select! {
                biased;
                ended = self.decide() => ended,
                never = client.keep_alive(primary.clone(), start, ttl), if needs_heartbeat => {
                    match never {}
                }
            }
        });
        client.with_commit_fault(&primary, protocol).await
    }

    async fn decide(&mut self) -> Result<Timestamp, ClientError> {
        let (mut progress, started) = (Progress::default(), Instant::now());
        if let Err(error) = self.prewrite_all(&mut progress).await {
            if self.may_commit(&progress) {
                let key = progress.ambiguous.first().unwrap_or(&self.primary).clone();
                // Most other errors mean that a store does not respond, and the caller has already
                // waited long enough.
                let has_response = error.is_retryable()
                    || matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::InvalidInput);
                let settled = if has_response {
                    Box::pin(self.client.resolve_outcome(self.start, key)).await.ok()
                } else {
                    None
                };
                match settled {
                    Some(Some(commit)) => return Ok(commit),
                    Some(None) => {}
                    None => return Err(unknown(CommitRequest::CALL, &self.primary, error)),
                }
            }
            return Err(Box::pin(self.roll_back(progress, error)).await);
        }
        let is_decided = self.is_decided(&progress);
        let commit = if is_decided {
            progress.commit
        } else {
            match Box::pin(self.commit_primary(&mut progress)).await {
                Ok(commit) => commit,
                Err(error @ ClientError::OutcomeUnknown { .. }) => return Err(error),
                Err(error) => return Err(Box::pin(self.roll_back(progress, error)).await),
            }
        };
        self.is_unfinished = false;
        let ending_ranges = (!self.locked.is_empty() || progress.is_fenced).then(|| {
            let (start, ranges) = (self.start, self.ranges());
            self.client.finish(start, None, |client| async move {
                client.end_ranges(start, commit, &ranges).await
            })
        });
        if !progress.is_done && !progress.written.is_empty() {
            let request = self.second_phase(commit, is_decided);
            self.client.commit_secondaries(request, progress.written, started.elapsed()).await;
        }
        // A reader cannot read through the lock of a deletion, as it can through that of a key.
        if let Some(task) = ending_ranges.filter(|_| !is_decided && !self.deleted.is_empty()) {
            // The transaction has committed, even if this fails.
            let _ = Box::pin(self.client.join(task)).await;
        }
        Ok(commit)
    }

    /// Whether the prewrites, which have all succeeded, have committed the transaction. Without async
    /// commit, a store returns a timestamp only for a commit in one phase, perhaps by a lost request.
    fn is_decided(&self, progress: &Progress) -> bool {
        progress.is_done || !progress.has_two_phases && (self.is_async || progress.may_be_done)
    }

    /// Prewrites everything, unless that commits the transaction on the way.
    async fn prewrite_all(&mut self, progress: &mut Progress) -> Result<(), ClientError> {
        if self.reads.is_none() && self.stamped.is_empty() && self.deleted.is_empty() {
            self.choose_least().await?;
        } else {
            Box::pin(self.choose_protocol()).await?;
        }
        self.is_unfinished = true;
        // A pessimistic transaction has locked its ranges already.
        progress.is_fenced = self.locks.is_some() && !self.deleted.is_empty();
        if self.protocol == Protocol::TwoPhases && !self.deleted.is_empty() && !progress.is_fenced {
            Box::pin(self.fence(progress)).await?;
        }
        let began = Instant::now();
        if self.protocol == Protocol::OneRegion && !self.stamped.is_empty() {
            Box::pin(self.prewrite_with_stamps(progress)).await?;
        } else {
            self.prewrite(self.mutations.clone(), progress).await?;
        }
        if self.is_decided(progress) {
            return Ok(());
        }
        let took = began.elapsed();
        self.protocol = Protocol::TwoPhases;
        if !self.deleted.is_empty() {
            if !progress.is_fenced {
                Box::pin(self.fence(progress)).await?;
            }
            Box::pin(self.prewrite_ranges()).await?;
        }
        if !self.stamped.is_empty() {
            Box::pin(self.prewrite_stamps(progress, took)).await?;
        }
        Ok(())
    }

    /// Chooses the least commit timestamp, for stores that may choose any above it.
    async fn choose_least(&mut self) -> Result<(), ClientError> {
        // A store knows only the reads that it has served. A fresh timestamp also keeps the commit
        // out of snapshots that were taken before this call and are read later.
        let stores_choose =
            self.protocol != Protocol::TwoPhases && (self.is_async || self.options.one_phase);
        // A key may be locked as of a commit timestamp that placement has not issued yet. A commit
        // above that would be invisible to the transaction that starts at it.
        let asks = !self.options.causal || self.for_update() > self.start;
        let after = if stores_choose && asks { self.client.timestamp().await? } else { self.start };
        self.least = after.max(self.for_update()).next();
        Ok(())
    }

    /// Chooses the protocol of a transaction that has more than writes of keys, and validates its
    /// reads if that comes first.
    async fn choose_protocol(&mut self) -> Result<(), ClientError> {
        let kv = &self.client.kv;
        if self.reads.is_some() && !self.stores_validate() {
            Box::pin(kv.call_placement(kv.placement().refresh_features(MAX_VERSION_AGE))).await?;
        }
        let region = self.region_of_writes().await?;
        let has_reads = |held: &KeyRange| self.reads.as_ref().is_none_or(|it| it.fit_into(held));
        let has_all = region.as_ref().is_some_and(has_reads);
        self.protocol = match region {
            _ if self.reads.is_some() && !self.stores_validate() => Protocol::TwoPhases,
            _ if has_all => Protocol::OneRegion,
            _ if !self.stamped.is_empty() => Protocol::TwoPhases,
            Some(_) if !self.deleted.is_empty() => Protocol::OneRegion,
            None if !self.is_async => Protocol::TwoPhases,
            _ => Protocol::ByKeys,
        };
        self.is_async &= self.protocol == Protocol::ByKeys;
        if self.protocol == Protocol::OneRegion && !self.stamped.is_empty() {
            return Ok(());
        }
        if self.protocol == Protocol::TwoPhases || self.reads.is_none() {
            return self.choose_least().await;
        }
        let commit = self.fresh_timestamp().await?;
        (self.least, self.exact) = (commit, Some(commit));
        if !has_all {
            self.validate(commit, false).await?;
            self.is_validated = true;
            if bug!(CommitAboveValidation) {
                self.exact = None;
            }
        }
        Ok(())
    }

    /// The keys of the region that can take all writes in one request, if there is one.
    async fn region_of_writes(&self) -> Result<Option<KeyRange>, ClientError> {
        if !self.options.one_phase || self.deleted.len() > MAX_REQUEST_RANGES {
            return Ok(None);
        }
        let stamped = self.stamp(self.start);
        let writes = || self.mutations.iter().chain(&stamped);
        let size = |it: &Mutation| prewrite_size(&it.key, it.value.len(), &self.primary);
        if writes().map(size).sum::<usize>() > PrewriteRequest::MAX_BYTES {
            return Ok(None);
        }
        let route = self.client.kv.locate::<PrewriteRequest>(&self.primary).await?;
        Ok(self.client.kv.keys_in::<PrewriteRequest>(&route).filter(|held| {
            writes().all(|mutation| held.contains(&mutation.key))
                && self.deleted.iter().all(|range| held.contains_range(range))
        }))
    }

    fn stores_validate(&self) -> bool {
        self.client.kv.placement().features().allows(Feature::ReadValidation)
    }

    async fn validate(&self, commit: Timestamp, is_prewritten: bool) -> Result<(), ClientError> {
        let Some(reads) = &self.reads else { return Ok(()) };
        let Commit { client, start, ref primary, .. } = *self;
        let lock_wait = self.options.lock_wait;
        let validation =
            Validation { client, reads, start, primary, commit, is_prewritten, lock_wait };
        if self.stores_validate() {
            validation.run().await
        } else {
            Box::pin(validation.compare()).await
        }
    }

    /// The newest timestamp as of which a key was locked.
    fn for_update(&self) -> Timestamp {
        self.locks.map_or(self.start, |locks| locks.for_update)
    }

    /// A timestamp from placement that is above every commit that the transaction has seen.
    async fn fresh_timestamp(&self) -> Result<Timestamp, ClientError> {
        let now = self.client.timestamp().await?;
        if now > self.for_update() {
            return Ok(now);
        }
        Box::pin(self.wait_for(self.for_update())).await?;
        self.client.timestamp().await
    }

    /// Waits until placement has reached a timestamp.
    async fn wait_for(&self, at: Timestamp) -> Result<(), ClientError> {
        if self.client.commit_wait(at.next()).await? {
            return Ok(());
        }
        Err(self.gave_up("placement has not reached its commit timestamp"))
    }

    fn gave_up(&self, reason: &str) -> ClientError {
        ClientError::RolledBack { key: self.primary.clone(), reason: reason.to_owned() }
    }

    /// The ranges on which the transaction may have locks of any kind.
    fn ranges(&self) -> Vec<KeyRange> {
        let mut ranges = self.locked.clone();
        self.deleted.iter().for_each(|range| ranges.insert(range.clone()));
        ranges.to_vec()
    }

    /// Whether the transaction may commit without another request of this client.
    fn may_commit(&self, progress: &Progress) -> bool {
        let may_be_whole =
            progress.written.len() + progress.ambiguous.len() == self.mutations.len();
        let by_its_locks = self.is_async && may_be_whole && !progress.has_two_phases;
        !progress.is_refuted && (progress.may_be_done || by_its_locks)
    }

    fn second_phase(&self, commit: Timestamp, use_async_commit: bool) -> CommitRequest {
        CommitRequest {
            start_version: self.start.0,
            commit_version: commit.0,
            primary_key: self.primary.clone(),
            use_async_commit,
            ..Default::default()
        }
    }

    /// Removes what was prewritten of a transaction that cannot commit, and returns `error`.
    async fn roll_back(&mut self, progress: Progress, error: ClientError) -> ClientError {
        self.is_unfinished = false;
        let keys: Vec<Bytes> = progress.written.into_iter().chain(progress.ambiguous).collect();
        let (start, ranges) = (self.start, self.ranges());
        if keys.is_empty() && self.locked.is_empty() && !progress.is_fenced {
            return error;
        }
        let task = self.client.finish(start, None, |client| async move {
            client.roll_back(start, keys, &ranges).await
        });
        // Wait for the rollback, because a rerun of the transaction would meet these locks. After a
        // deadline, do not wait: a store is not responding.
        if !matches!(error, ClientError::Deadline { .. }) {
            let _ = self.client.join(task).await;
        }
        error
    }
}

impl Drop for Commit<'_> {
    fn drop(&mut self) {
        if !self.is_unfinished {
            return;
        }
        let (start, primary, ranges) = (self.start, self.primary.clone(), self.ranges());
        let keys = self.mutations.drain(..).map(|mutation| mutation.key).collect();
        self.client.finish(start, None, |client| async move {
            client.finish_undecided(start, primary, keys, &ranges).await
        });
    }
}
