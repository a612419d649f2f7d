//! The keys and ranges that each request names, and on whose behalf it names them.
//!
//! The match here has no wildcard, so a new procedure does not compile until its keys are checked.

use bytes::Bytes;
use esker_model::{KeyRange, RegionId, Timestamp};
use esker_raftstore::RequestError;
use esker_rpc::boundaries::context;
use esker_rpc::ownership::{DEFAULT_KEYSPACE_ID, ETCD_KEYSPACE_ID, Ownership};
use esker_rpc::proto::kvrpcpb::{self, ApiVersion, Context, Requester};
use esker_rpc::service::Request;

use super::check::{Check, Effect, Form, Obstacle, Reach};
use crate::Storage;

/// A key or range in a request. The bounds of a range are in ascending order.
#[derive(Clone, Copy)]
enum Named<'a> {
    Key(&'a Bytes),
    /// A range of which the request uses the part in its region, skipping the keys of other owners.
    Scanned(&'a Bytes, &'a Bytes),
    /// A range in which the request skips the keys of other owners. It does nothing if any key is
    /// fenced.
    Deleted(&'a Bytes, &'a Bytes),
    /// A range in which the request needs every key.
    Whole(&'a Bytes, &'a Bytes),
}

/// Whether a request reads or changes keys. Other requests neither need nor hold a table.
pub(super) fn has_keys(request: &Request) -> bool {
    !matches!(
        request,
        Request::SplitRegion(_)
            | Request::Gc(_)
            | Request::StoreSafeTs(_)
            | Request::ClosedTimestamps(_)
            | Request::GetHealthFeedback(_)
            | Request::RawPin(_)
            | Request::SetOwnership(_)
    )
}

/// Checks a request against a table, and returns which owned keys it may use.
pub(super) fn check(
    storage: &Storage,
    table: &Ownership,
    request: &Request,
) -> Result<Reach, Obstacle> {
    let context = context(request);
    let requester = context.map(Context::requester).unwrap_or_default();
    let is_v2 = context.is_some_and(|context| context.api_version() == ApiVersion::V2);
    // The first key decides the keyspace of a request that does not name one.
    let mut decided: Option<Reach> = None;
    let raw = if is_v2 { Form::KeyspaceRaw } else { Form::StoredRaw };
    let reach_of = |form: Form, effect: Effect, first: Option<Named<'_>>| match (requester, effect)
    {
        (Requester::Etcd, _) => Ok(Reach::Etcd),
        (Requester::Restore, Effect::Write) => Ok(Reach::AllKeyspaces),
        (Requester::Restore | Requester::Maintenance, Effect::Read(_) | Effect::Locks) => {
            Ok(Reach::All)
        }
        _ if is_v2 => keyspace_reach(table, request, (form, effect), first),
        _ => Ok(Reach::Plain),
    };
    let effect = visit(request, raw, |form, effect, named| {
        let reach = match decided {
            Some(reach) => reach,
            None => *decided.insert(reach_of(form, effect, Some(named))?),
        };
        let is_restore = requester == Requester::Restore;
        let check = Check { table, form, effect, reach, is_restore };
        match named {
            Named::Key(key) => check.key(key),
            Named::Scanned(lower, upper) => {
                check.range((lower, upper), || region_range(storage, context))
            }
            Named::Deleted(lower, upper) => check.range((lower, upper), || Ok(KeyRange::all())),
            Named::Whole(lower, upper) => check.whole_range((lower, upper)),
        }
    })?;
    decided.map_or_else(|| reach_of(Form::Transactional, effect, None), Ok)
}

/// The reach of a request of API version 2.
fn keyspace_reach(
    table: &Ownership,
    request: &Request,
    (form, effect): (Form, Effect),
    first: Option<Named<'_>>,
) -> Result<Reach, Obstacle> {
    // TiKV's clients send a number above all ids for "no keyspace", and most send none.
    let named = context(request).and_then(|it| it.keyspace_id).filter(|id| *id <= ETCD_KEYSPACE_ID);
    let of_key = first.and_then(|first| match first {
        Named::Key(key) | Named::Deleted(key, _) | Named::Whole(key, _) => form.id_of(key),
        // A scan without an end key continues past its keyspace, into ranges that may belong to
        // none.
        Named::Scanned(key, _) => {
            form.id_of(key).filter(|id| *id == DEFAULT_KEYSPACE_ID || table.keyspace(*id).is_some())
        }
    });
    let Some(id) = named.or(of_key) else {
        let names_no_key = !matches!(first, Some(Named::Key(_)));
        let is_for_region = effect == Effect::Locks && names_no_key;
        return Ok(if is_for_region { Reach::EnabledKeyspaces } else { Reach::Plain });
    };
    // An admin must be able to free the space of a keyspace that is no longer served.
    let is_destruction = match request {
        Request::UnsafeDestroyRange(_) => true,
        Request::DeleteRange(it) => {
            it.context.as_ref().is_some_and(|it| it.requester() == Requester::Maintenance)
        }
        _ => false,
    };
    match Reach::of_keyspace(table, id) {
        Err(Obstacle::Refused(_)) if is_destruction && table.keyspace(id).is_some() => {
            Ok(Reach::Keyspace(id))
        }
        reach => reach,
    }
}

/// The range of the request's region, if the store has the same version of the region as the
/// client.
fn region_range(storage: &Storage, context: Option<&Context>) -> Result<KeyRange, Obstacle> {
    let id = RegionId(context.map_or(0, |context| context.region_id));
    let version = context.and_then(|context| context.region_epoch).map(|epoch| epoch.version);
    let region = storage.store().delegates().get(id).map(|known| known.descriptor());
    let region = region.filter(|region| Some(region.epoch.version) == version);
    let range = region.map(|region| region.range.clone());
    range.ok_or_else(|| Obstacle::Region(Box::new(RequestError::RegionNotFound(id))))
}

/// Calls `each` with every key and range of a request, and returns the request's effect. `raw` is
/// the form of its raw keys.
fn visit<'a>(
    request: &'a Request,
    raw: Form,
    mut each: impl FnMut(Form, Effect, Named<'a>) -> Result<(), Obstacle>,
) -> Result<Effect, Obstacle> {
    use Effect::{Locks, Write};
    use Named::{Deleted, Key, Scanned, Whole};
    macro_rules! named {
        ($form:expr, $effect:expr, $all:expr) => {{
            let effect = $effect;
            IntoIterator::into_iter($all).try_for_each(|named| each($form, effect, named))?;
            effect
        }};
    }
    let (txn, read) = (Form::Transactional, Effect::Read(None));
    let read_at = |ts: u64| Effect::Read(Some(Timestamp(ts)));
    let keys = |keys: &'a [Bytes]| keys.iter().map(Key);
    let mutated = |all: &'a [kvrpcpb::Mutation]| all.iter().map(|mutation| Key(&mutation.key));
    let scanned = |from: &'a Bytes, to: &'a Bytes, is_reverse: bool| {
        if is_reverse { Scanned(to, from) } else { Scanned(from, to) }
    };
    let mutated_ranges = |all: &'a [kvrpcpb::RangeMutation]| {
        all.iter().map(|range| Deleted(&range.start_key, &range.end_key))
    };
    let read_set = |reads: &'a kvrpcpb::ReadSet| {
        keys(&reads.keys).chain(reads.ranges.iter().map(|of| Scanned(&of.start_key, &of.end_key)))
    };
    Ok(match request {
        Request::Validate(it) => {
            let read_ts = it.reads.as_ref().map_or(0, |reads| reads.read_ts);
            named!(txn, read_at(read_ts), it.reads.iter().flat_map(read_set))
        }
        Request::Get(it) => named!(txn, read_at(it.version), [Key(&it.key)]),
        Request::BatchGet(it) => named!(txn, read_at(it.version), keys(&it.keys)),
        Request::Scan(it) => {
            named!(txn, read_at(it.version), [scanned(&it.start_key, &it.end_key, it.reverse)])
        }
        Request::Call(it) => {
            named!(txn, read_at(it.version), [Scanned(&it.start_key, &it.end_key)])
        }
        Request::Export(it) => {
            named!(txn, read_at(it.until_ts), [Whole(&it.start_key, &it.end_key)])
        }
        Request::MvccGetByKey(it) => named!(txn, read, [Key(&it.key)]),
        // Check the primary and the secondaries too: whoever resolves the lock will act on those
        // keys with its own rights.
        Request::Prewrite(it) => {
            let others = [Key(&it.primary_lock)].into_iter().chain(keys(&it.secondaries));
            let written = mutated(&it.mutations).chain(mutated_ranges(&it.ranges));
            let effect = named!(txn, Write, written.chain(others));
            if let Some(reads) = it.reads.as_deref() {
                named!(txn, read_at(reads.read_ts), read_set(reads));
            }
            effect
        }
        Request::PessimisticLock(it) => {
            let locked = mutated(&it.mutations).chain(mutated_ranges(&it.ranges));
            named!(txn, Write, locked.chain([Key(&it.primary_lock)]))
        }
        Request::Ingest(it) => named!(txn, Write, it.entries.iter().map(|entry| Key(&entry.key))),
        Request::DeleteRange(it) => named!(txn, Write, [Deleted(&it.start_key, &it.end_key)]),
        Request::UnsafeDestroyRange(it) => {
            named!(txn, Write, [Deleted(&it.start_key, &it.end_key)])
        }
        Request::Commit(it) => named!(txn, Locks, keys(&it.keys)),
        Request::BatchRollback(it) => named!(txn, Locks, keys(&it.keys)),
        Request::CheckSecondaryLocks(it) => named!(txn, Locks, keys(&it.keys)),
        // Without keys, these two requests apply to all locks in the region that the caller may
        // use.
        Request::ResolveLock(it) => {
            let ranges = it.ranges.iter().map(|of| Scanned(&of.start_key, &of.end_key));
            named!(txn, Locks, keys(&it.keys).chain(ranges))
        }
        Request::PessimisticRollback(it) => named!(txn, Locks, keys(&it.keys)),
        Request::Cleanup(it) => named!(txn, Locks, [Key(&it.key)]),
        Request::CheckTxnStatus(it) => named!(txn, Locks, [Key(&it.primary_key)]),
        Request::TxnHeartBeat(it) => named!(txn, Locks, [Key(&it.primary_lock)]),
        Request::ScanLock(it) => named!(txn, Locks, [Scanned(&it.start_key, &it.end_key)]),
        Request::ReadIndex(it) => {
            named!(txn, Locks, it.ranges.iter().map(|of| Whole(&of.start_key, &of.end_key)))
        }
        // These requests name no keys, and omit those of other owners from their responses.
        Request::GetLockWaitInfo(_) | Request::MvccGetByStartTs(_) => Locks,
        Request::RawGet(it) => named!(raw, read, [Key(&it.key)]),
        Request::RawGetKeyTtl(it) => named!(raw, read, [Key(&it.key)]),
        Request::RawBatchGet(it) => named!(raw, read, keys(&it.keys)),
        Request::RawScan(it) => {
            named!(raw, read, [scanned(&it.start_key, &it.end_key, it.reverse)])
        }
        Request::RawBatchScan(it) => {
            let ranges = it.ranges.iter().map(|of| scanned(&of.start_key, &of.end_key, it.reverse));
            named!(raw, read, ranges)
        }
        Request::RawChecksum(it) => {
            named!(raw, read, it.ranges.iter().map(|of| Scanned(&of.start_key, &of.end_key)))
        }
        Request::RawExport(it) => {
            static NO_BOUND: Bytes = Bytes::new();
            let bounds = it.range.as_ref().map(|of| Whole(&of.start_key, &of.end_key));
            named!(Form::StoredRaw, read, [bounds.unwrap_or(Whole(&NO_BOUND, &NO_BOUND))])
        }
        Request::RawPut(it) => named!(raw, Write, [Key(&it.key)]),
        Request::RawDelete(it) => named!(raw, Write, [Key(&it.key)]),
        Request::RawCompareAndSwap(it) => named!(raw, Write, [Key(&it.key)]),
        Request::RawBatchPut(it) => named!(raw, Write, it.pairs.iter().map(|pair| Key(&pair.key))),
        Request::RawBatchDelete(it) => named!(raw, Write, keys(&it.keys)),
        Request::RawDeleteRange(it) => named!(raw, Write, [Deleted(&it.start_key, &it.end_key)]),
        Request::RawIngest(it) => {
            named!(Form::StoredRaw, Write, it.entries.iter().map(|entry| Key(&entry.key)))
        }
        Request::SplitRegion(_)
        | Request::Gc(_)
        | Request::StoreSafeTs(_)
        | Request::ClosedTimestamps(_)
        | Request::GetHealthFeedback(_)
        | Request::RawPin(_)
        | Request::SetOwnership(_) => unreachable!("{} has no keys", request.name()),
    })
}
