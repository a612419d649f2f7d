//! The enforcement of placement's ownership table. `docs/design/ownership.md` has the design.
//!
//! Tables flow in from placement, or from a store that relays one. Each request is admitted by the
//! table that is current when it arrives, and holds that table until it ends. So the store can tell
//! placement when all requests that a new table would refuse have finished. A store without a table
//! serves no keys.
//!
//! | module | what it owns |
//! |---|---|
//! | `check` | the rules: who may do what to a key or a range |
//! | `requests` | the keys and ranges of each request |
//! | `feed` | what a watch may see |

mod check;
mod feed;
mod requests;

use std::sync::{Arc, Weak};
use std::time::Duration;

use esker_model::{KeyRange, StoreId};
use esker_raftstore::RequestError;
use esker_raftstore::config::RETRY_TIMEOUT;
use esker_rpc::feed::Keys;
use esker_rpc::ownership::{DEFAULT_KEYSPACE_ID, Owner, Ownership, keyspace_range};
use esker_rpc::proto::kvrpcpb::Context;
use esker_rpc::proto::ownershippb::{SetOwnershipRequest, SetOwnershipResponse, Table};
use esker_rpc::service::{Caller, Request, ResponseFuture};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Status;

use self::check::{Obstacle, Reach};
use crate::boundaries::refuse;
use crate::{Storage, StorageError};

/// How long the response to placement waits for requests that older tables admitted, and how often
/// it checks.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// How long another store may take to accept a relayed table, and the pause before the next
/// attempt.
const RELAY_TIMEOUT: Duration = Duration::from_secs(1);
const RELAY_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of stores to which a table is relayed. A cluster with more unreachable stores
/// would not work anyway.
const MAX_RELAYED_STORES: usize = 1024;

/// The maximum number of new tables that one request waits for: the store's first table, and those
/// that start and end a keyspace's claim.
const MAX_AWAITED_TABLES: usize = 3;

/// The ownership tables of one store. None is durable: a starting store asks placement.
pub(crate) struct Tables {
    current: watch::Sender<Option<Arc<Ownership>>>,
    /// Replaced tables that requests may still hold.
    replaced: Mutex<Vec<Weak<Ownership>>>,
    /// The stores that neither placement nor this store could reach with the table.
    unreached: watch::Sender<Vec<StoreId>>,
    /// Held while placement is asked, so that waiting requests share one call.
    fetching: tokio::sync::Mutex<()>,
    /// Has one permit, for the task that resolves locks which hold back watches.
    resolving: Arc<Semaphore>,
}

impl Default for Tables {
    fn default() -> Self {
        let (current, replaced, unreached, fetching) = Default::default();
        Tables { current, replaced, unreached, fetching, resolving: Arc::new(Semaphore::new(1)) }
    }
}

/// The table that admitted a request, and the keys that it lets the request use.
#[derive(Clone)]
pub(crate) struct Admission {
    table: Arc<Ownership>,
    reach: Reach,
}

/// A range in which a request must skip the keys of another owner.
pub(crate) struct ForeignRange {
    pub range: KeyRange,
    /// Whether the other owner has only the keys in memcomparable form, and the rest are plain
    /// keys.
    pub is_shared: bool,
}

impl Tables {
    /// Replaces the current table, if `table` is newer.
    fn install(&self, table: Table) {
        let table = Arc::new(Ownership::from(table));
        self.current.send_if_modified(|current| {
            if current.as_ref().is_some_and(|known| known.table().version >= table.table().version)
            {
                return false;
            }
            let mut replaced = self.replaced.lock();
            replaced.retain(|old| old.strong_count() > 0);
            replaced.extend(current.replace(table).as_ref().map(Arc::downgrade));
            true
        });
    }

    /// Whether all requests that older tables admitted have ended.
    fn is_drained(&self) -> bool {
        self.replaced.lock().iter().all(|old| old.strong_count() == 0)
    }

    fn admit(
        &self,
        check: impl FnOnce(&Ownership) -> Result<Reach, Obstacle>,
    ) -> Result<Admission, Obstacle> {
        let table = self.current.borrow().clone().ok_or(Obstacle::NoTable)?;
        let reach = if table.table().is_enforced { check(&table)? } else { Reach::All };
        Ok(Admission { table, reach })
    }
}

impl Storage {
    /// Fetches the ownership table from placement, unless the store has one. Call it *after* the
    /// store has begun to accept requests, so that placement's later tables reach it. If it fails,
    /// the first request tries again.
    pub async fn load_ownership(&self) {
        let _ = timeout(RETRY_TIMEOUT, self.fetch_table(false)).await;
    }

    /// Serves a request if its caller owns its keys. Every request passes through here.
    pub(crate) fn serve(&self, request: Request, caller: Caller) -> ResponseFuture {
        if !requests::has_keys(&request) {
            return self.with_admission(None).serve_admitted(request, caller);
        }
        match self.shared.ownership.admit(|table| requests::check(self, table, &request)) {
            Ok(admission) => self.with_admission(Some(admission)).serve_admitted(request, caller),
            Err(_) => {
                let storage = self.with_admission(None);
                Box::pin(async move {
                    let check = |table: &Ownership| requests::check(&storage, table, &request);
                    let response = match storage.await_admission(check).await {
                        Ok(admission) => {
                            storage.with_admission(Some(admission)).serve_admitted(request, caller)
                        }
                        Err(obstacle) => refuse(&request, &obstacle.into_error()?, &caller),
                    };
                    response.await
                })
            }
        }
    }

    fn with_admission(&self, admission: Option<Admission>) -> Storage {
        Storage { shared: Arc::clone(&self.shared), admission }
    }

    /// Admits a request. If a newer table may remove its obstacle, waits briefly for one.
    async fn await_admission(
        &self,
        check: impl Fn(&Ownership) -> Result<Reach, Obstacle>,
    ) -> Result<Admission, Obstacle> {
        let (tables, deadline) = (&self.shared.ownership, Instant::now() + RETRY_TIMEOUT);
        for _ in 0..MAX_AWAITED_TABLES {
            let mut changes = tables.current.subscribe();
            let obstacle = match tables.admit(&check) {
                Err(obstacle)
                    if !matches!(obstacle, Obstacle::Refused(_) | Obstacle::Region(_)) =>
                {
                    obstacle
                }
                decided => return decided,
            };
            let is_claiming = matches!(obstacle, Obstacle::Claiming);
            let claims_default = matches!(obstacle, Obstacle::UnusedDefault);
            let next_table = async {
                if is_claiming {
                    return changes.changed().await.map_err(|_| Obstacle::Claiming);
                }
                self.fetch_table(claims_default).await
            };
            timeout_at(deadline, next_table).await.map_err(|_| obstacle)??;
        }
        tables.admit(check)
    }

    /// Fetches a table from placement: the store's first, or one in which `DEFAULT` owns its keys.
    async fn fetch_table(&self, claims_default: bool) -> Result<(), Obstacle> {
        let tables = &self.shared.ownership;
        let _alone = tables.fetching.lock().await;
        let suffices = |table: &Arc<Ownership>| {
            !claims_default || table.keyspace(DEFAULT_KEYSPACE_ID).is_some()
        };
        if tables.current.borrow().as_ref().is_some_and(suffices) {
            return Ok(());
        }
        let response = self.shared.cluster.ownership(claims_default).await;
        let response = response.map_err(|_| Obstacle::NoTable)?;
        if !response.refusal.is_empty() {
            return Err(Obstacle::Refused(response.refusal));
        }
        tables.install(response.table.ok_or(Obstacle::NoTable)?);
        Ok(())
    }

    /// Sends the current table to other stores, once. Returns their responses, and remembers the
    /// stores that did not respond.
    async fn relay_table(&self, stores: Vec<StoreId>) -> Vec<SetOwnershipResponse> {
        let tables = &self.shared.ownership;
        let table = tables.current.borrow().as_ref().map(|known| known.table().clone());
        let context = Some(Context { cluster_id: self.cluster_id(), ..Context::default() });
        let request = SetOwnershipRequest { context, table, relay_to: Vec::new() };
        let offers = stores.iter().map(|store| {
            timeout(RELAY_TIMEOUT, Box::pin(self.call_store(*store, request.clone())))
        });
        let offers: Vec<_> = offers.collect();
        let outcomes = join_all(offers).await;
        let responses = outcomes.into_iter().filter_map(|outcome| outcome.ok()?.ok());
        let responses: Vec<_> = responses.collect();
        let is_reached = |store: &StoreId| {
            let mut reached =
                responses.iter().flat_map(|it| it.enforcing.iter().chain(&it.draining));
            reached.any(|id| *id == store.0)
        };
        tables.unreached.send_modify(|unreached| {
            unreached.retain(|store| !stores.contains(store));
            unreached.extend(stores.iter().filter(|store| !is_reached(store)));
            unreached.truncate(MAX_RELAYED_STORES);
        });
        responses
    }

    /// Keeps sending the table to the stores that lack it, and never completes. A store that comes
    /// back then receives the table even if placement is down or cannot reach it.
    pub(crate) async fn relay_ownership(&self) {
        let unreached = &self.shared.ownership.unreached;
        loop {
            // The sender is a field of the store, so the wait cannot fail.
            let _ = unreached.subscribe().wait_for(|stores| !stores.is_empty()).await.map(drop);
            sleep(RELAY_INTERVAL).await;
            // A store that has left the cluster shares no region with this one.
            let regions = self.store().delegates().descriptors();
            unreached.send_modify(|stores| {
                stores.retain(|store| regions.iter().any(|it| it.peer_on(*store).is_some()));
            });
            let stores = unreached.borrow().clone();
            self.relay_table(stores).await;
        }
    }

    /// The parts of a range of stored keys that the request may use, in order. Outside a request,
    /// this is the whole range.
    pub(crate) fn own_parts(&self, keys: Keys, range: &KeyRange) -> Vec<KeyRange> {
        let foreign = self.admission.as_ref().map(|it| it.foreign_ranges(keys, range));
        parts_outside(range, &foreign.unwrap_or_default())
    }

    /// The parts of a range of raw keys in which a keyspace's keys and plain ones may alternate, if the request may
    /// use only one of the two kinds.
    pub(crate) fn shared_parts(&self, range: &KeyRange) -> Vec<KeyRange> {
        let is_client = |it: &&Admission| matches!(it.reach, Reach::Plain | Reach::Keyspace(_));
        let Some(admission) = self.admission.as_ref().filter(is_client) else { return Vec::new() };
        let owners = admission.table.owners_in(Keys::Raw, range);
        let shared = owners.filter(|owner| owner.shares_range(Keys::Raw));
        shared.filter_map(|it| keyspace_range(Keys::Raw, it.id()).intersection(range)).collect()
    }

    /// As [`own_parts`](Self::own_parts), for transactional keys. `None` is a range without keys.
    pub(crate) fn own_txn_parts(&self, range: Option<&KeyRange>) -> Vec<KeyRange> {
        range.map(|range| self.own_parts(Keys::Transactional, range)).unwrap_or_default()
    }

    /// Whether the request may be for plain keys, because it belongs neither to a keyspace nor to
    /// etcd's sequencer.
    pub(crate) fn uses_plain_keys(&self) -> bool {
        self.admission
            .as_ref()
            .is_none_or(|it| !matches!(it.reach, Reach::Keyspace(_) | Reach::Etcd))
    }

    /// Whether the request may use a transactional key.
    pub(crate) fn owns_txn_key(&self, key: &[u8]) -> bool {
        self.admission.as_ref().is_none_or(|admission| admission.owns(Keys::Transactional, key))
    }
}

impl Admission {
    /// The ranges of other owners that overlap a range of stored keys, in order.
    pub fn foreign_ranges(&self, keys: Keys, range: &KeyRange) -> Vec<ForeignRange> {
        foreign_ranges(&self.table, self.reach, keys, range)
    }

    /// Whether the request may use `key`, which is a transactional key in its client's form or a
    /// raw key in stored form.
    fn owns(&self, keys: Keys, key: &[u8]) -> bool {
        self.table.owner_of(keys, key).is_none_or(|owner| self.reach.includes(owner))
    }
}

fn foreign_ranges(
    table: &Ownership,
    reach: Reach,
    keys: Keys,
    range: &KeyRange,
) -> Vec<ForeignRange> {
    let others = table.owners_in(keys, range).filter(|owner| !reach.includes(*owner));
    let others: Vec<Owner<'_>> = others.collect();
    // Keyspaces usually have consecutive ids, so thousands of them merge into one range.
    let are_adjacent = |one: &Owner<'_>, next: &Owner<'_>| {
        one.id() + 1 == next.id() && one.shares_range(keys) == next.shares_range(keys)
    };
    let joined = |run: &[Owner<'_>]| {
        let [first, last] = [run[0], run[run.len() - 1]].map(|it| keyspace_range(keys, it.id()));
        ForeignRange { range: first.spanning(&last), is_shared: run[0].shares_range(keys) }
    };
    others.chunk_by(are_adjacent).map(joined).collect()
}

/// The parts of `range` outside the `foreign` ranges, which must be sorted and must all overlap it.
fn parts_outside(range: &KeyRange, foreign: &[ForeignRange]) -> Vec<KeyRange> {
    let (mut parts, mut start) = (Vec::new(), range.start().clone());
    for ForeignRange { range: other, .. } in foreign {
        parts.extend(KeyRange::new(start, Some(other.start().clone())));
        start = other.end().expect("a keyspace has an end").clone();
    }
    parts.extend(KeyRange::new(start, range.end().cloned()));
    parts
}

impl Obstacle {
    /// Converts the obstacle to a region error that the client retries, or to a final refusal.
    fn into_error(self) -> Result<RequestError, Status> {
        let reason = match self {
            Obstacle::Refused(why) => return Err(Status::permission_denied(why)),
            Obstacle::Region(error) => return Ok(*error),
            Obstacle::NoTable => "placement has not told the store who owns which keys",
            Obstacle::Claiming | Obstacle::UnusedDefault => {
                "placement is assigning these keys to a keyspace"
            }
        };
        Ok(RequestError::ServerIsBusy { reason: reason.to_owned() })
    }
}

/// `SetOwnership`: installs a table from placement or from another store.
pub(crate) async fn set_ownership(
    storage: &Storage,
    request: SetOwnershipRequest,
) -> Result<SetOwnershipResponse, StorageError> {
    let SetOwnershipRequest { context, table, relay_to } = request;
    storage.check_cluster(context.as_ref())?;
    let (tables, here) = (&storage.shared.ownership, storage.store().store_id());
    tables.install(table.ok_or_else(|| StorageError::Refused("the request has no table".into()))?);
    let others = relay_to.into_iter().map(StoreId).filter(|store| *store != here);
    let others: Vec<StoreId> = others.take(MAX_RELAYED_STORES).collect();
    let drained = timeout(DRAIN_TIMEOUT, async {
        while !tables.is_drained() {
            sleep(DRAIN_POLL_INTERVAL).await;
        }
    });
    let (drained, relayed) = tokio::join!(biased; drained, storage.relay_table(others));
    let mut response = SetOwnershipResponse::default();
    if drained.is_ok() { &mut response.enforcing } else { &mut response.draining }.push(here.0);
    for other in relayed {
        response.enforcing.extend(other.enforcing);
        response.draining.extend(other.draining);
    }
    Ok(response)
}
