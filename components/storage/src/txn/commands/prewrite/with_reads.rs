//! A one-phase commit that carries its reads: a validation, and then a commit at exactly the
//! validated timestamp.
//!
//! That timestamp always comes from placement. A computed one might not be issued yet, and a
//! two-phase commit could then still change a validated key below it. The first attempt uses the
//! client's timestamp. If a reader has overtaken that, the store reserves the written keys and
//! fetches another. No latch is held during a validation.

use esker_model::Timestamp;
use esker_mutants::bug;
use esker_raftstore::{ReadMode, RequestError};
use esker_rpc::proto::kvrpcpb::{Context, PrewriteRequest, PrewriteResponse, ReadSet};
use esker_rpc::service::Caller;

use super::prewrite_and_wait;
use super::request::refused;
use crate::target::Target;
use crate::txn::key::Key;
use crate::txn::reader::Outcome;
use crate::txn::reads::validate::Reads;
use crate::txn::scheduler::Needs;
use crate::{Storage, StorageError};

/// How many timestamps are tried before the keys get two-phase locks. Reads of a whole store, such
/// as closed timestamps and a new leader's first commit, do not wait for a reservation.
const MAX_ATTEMPTS: usize = 4;

pub(super) async fn commit(
    storage: &Storage,
    request: PrewriteRequest,
    reads: &ReadSet,
    caller: &Caller,
) -> Result<PrewriteResponse, StorageError> {
    let target = storage.target(request.context.as_ref())?;
    if !request.try_one_pc || request.use_async_commit || request.exact_commit_ts == 0 {
        return Err(refused("only a one-phase commit with an exact timestamp can carry reads"));
    }
    let reads = Reads::of(storage, &target, request.start_version, reads)?;
    // A transaction that was pushed past the client's timestamp may not be past a later one.
    let context =
        Context { resolved_locks: Vec::new(), ..request.context.clone().unwrap_or_default() };
    let mut commit_ts = Timestamp(request.exact_commit_ts);
    for attempt in 0..MAX_ATTEMPTS {
        let _reservation = if attempt == 0 {
            None
        } else {
            let keys = request.mutations.iter().map(|mutation| Key::new(&target, &mutation.key));
            let keys = keys.collect::<Result<Vec<_>, _>>()?;
            let reservation = storage.txn().reservations.reserve(&keys);
            commit_ts = storage.fresh_timestamp(target.region).await?;
            reservation.set_commit_ts(commit_ts);
            Some(reservation)
        };
        // The validation needs no quorum of its own. The timestamp is granted only if it was issued
        // in the term of the write, so that write proves that this store led in between.
        let start = Some(storage.store().read_start_in(ReadMode::Lease));
        let asked = (Target { start, ..target }, context.clone());
        let errors = match storage.validate_reads(asked, &reads, commit_ts, caller).await {
            _ if attempt > 0 && bug!(MoveCommitWithoutValidation) => Vec::new(),
            Ok((locks, _)) => locks,
            Err(StorageError::Key(error)) => vec![*error],
            Err(StorageError::Region(RequestError::KeyNotInRegion { .. }))
                if !request.requires_exact_commit_ts =>
            {
                break;
            }
            Err(error) => return Err(error),
        };
        if !errors.is_empty() {
            let committed = earlier_commit(storage, target, &request).await?;
            return Ok(committed.unwrap_or(PrewriteResponse { errors, ..Default::default() }));
        }
        let exact = PrewriteRequest {
            exact_commit_ts: commit_ts.0,
            requires_exact_commit_ts: true,
            ..request.clone()
        };
        match prewrite_and_wait(storage, exact).await {
            Err(StorageError::Key(error))
                if error.commit_ts_unavailable.is_some() && !request.requires_exact_commit_ts => {}
            outcome => return outcome,
        }
    }
    let two_phases = PrewriteRequest { try_one_pc: false, exact_commit_ts: 0, ..request };
    prewrite_and_wait(storage, two_phases).await
}

/// The response to a repeated request whose earlier attempt has committed. Its reads may have
/// changed since, and an error would tell the client that the transaction has failed.
async fn earlier_commit(
    storage: &Storage,
    target: Target,
    request: &PrewriteRequest,
) -> Result<Option<PrewriteResponse>, StorageError> {
    let (primary, start_ts) =
        (Key::new(&target, &request.primary_lock)?, Timestamp(request.start_version));
    let outcome = storage.execute(target, [primary], Needs::default(), move |cx| {
        cx.reader.outcome(&cx.keys[0], start_ts)
    });
    let Outcome::Committed(commit_ts) = outcome.await? else { return Ok(None) };
    storage.commit_wait(target.region, commit_ts).await?;
    Ok(Some(PrewriteResponse { one_pc_commit_ts: commit_ts.0, ..Default::default() }))
}
