//! `Range`: the pairs of a span at a revision, filtered, sorted and limited.
//!
//! A range in key order reads only the pairs that it returns. A range that is filtered or sorted
//! differently reads its whole span, and keeps at most about twice its limit in memory.

use std::cmp::Ordering;

use parking_lot::Mutex;

use super::count::count;
use crate::error::{Error, Result};
use crate::log::pair_bytes;
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use crate::proto::mvccpb::KeyValue;
use crate::quotas::Budget;
use crate::span::{Span, successor};
use crate::state::State;
use crate::view::View;

/// A header with nothing but the revision. The server fills in the outermost one.
pub fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}

/// Checks that the keys of a request can be read at a revision.
pub fn check_revision(view: &View, request: &RangeRequest, revision: i64) -> Result<()> {
    let restored = || view.restores.compacted(&Span::new(&request.key, &request.range_end));
    match revision {
        0 => Ok(()),
        _ if revision > view.head.revision => Err(Error::FutureRevision),
        _ if revision < view.head.compacted => Err(Error::Compacted),
        1.. if revision < restored() => Err(Error::Compacted),
        _ => Ok(()),
    }
}

/// The response to a request for one key, whose version is `pair`.
pub fn single(request: &RangeRequest, revision: i64, pair: Option<KeyValue>) -> RangeResponse {
    let count = i64::from(pair.is_some());
    let pair = pair.filter(|pair| !request.count_only && passes(request, pair));
    let kvs = pair.map(|pair| shown(request, pair)).into_iter().collect();
    RangeResponse { header: header(revision), kvs, more: false, count }
}

/// Evaluates a range. Pass `state` only if the view has no uncommitted writes. Counts can then use
/// the counted spans.
pub async fn range(
    view: &View,
    state: Option<&Mutex<State>>,
    request: &RangeRequest,
    budget: &mut Budget<'_>,
) -> Result<RangeResponse> {
    check_revision(view, request, request.revision.max(0))?;
    let latest = view.head.revision;
    let revision = if request.revision > 0 { request.revision } else { latest };
    let span = Span::new(&request.key, &request.range_end);
    if let Some(key) = span.key() {
        let response = single(request, latest, view.pair_at(key, revision).await?);
        budget.charge(response.kvs.iter().map(pair_bytes).sum())?;
        return Ok(response);
    }
    if request.count_only {
        let count = count(view, state, &span, revision).await?;
        return Ok(RangeResponse { header: header(latest), count, ..RangeResponse::default() });
    }

    let limit =
        usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    let (target, order) = (request.sort_target(), request.sort_order());
    let is_backwards =
        (target, order) == (SortTarget::Key, SortOrder::Descend) && revision == latest;
    // With no order given, etcd sorts by the target only what it has read up to the limit.
    let is_in_key_order = order == SortOrder::None
        || (target, order) == (SortTarget::Key, SortOrder::Ascend)
        || is_backwards;
    let has_filters = bounds(request).iter().any(|bound| *bound != 0);
    let wanted = if is_in_key_order && !has_filters { limit.saturating_add(1) } else { usize::MAX };
    let mut pairs = if is_backwards {
        view.pairs_descending(&span, wanted)
    } else {
        view.pairs(&span, revision, wanted)
    };

    let (mut kvs, mut read) = (Vec::new(), 0);
    while read < wanted
        && let Some(pair) = pairs.next().await?
    {
        read += 1;
        if passes(request, &pair) {
            let pair = if target == SortTarget::Value { pair } else { shown(request, pair) };
            budget.charge(pair_bytes(&pair))?;
            kvs.push(pair);
        }
        if kvs.len() > limit.saturating_mul(2).saturating_add(16) {
            kvs.sort_by(|a, b| compare(target, order, a, b));
            budget.refund(kvs.drain(limit + 1..).map(|pair| pair_bytes(&pair)).sum());
        }
    }
    drop(pairs);
    let unread = kvs.last().filter(|_| read == wanted).map(|last| {
        if is_backwards {
            Span { start: span.start.clone(), end: Some(last.key.clone()) }
        } else {
            Span { start: successor(&last.key), end: span.end.clone() }
        }
    });
    let mut total = read as i64;
    if let Some(unread) = unread {
        total += count(view, state, &unread, revision).await?;
    }
    kvs.sort_by(|a, b| compare(target, order, a, b));
    let more = kvs.len() > limit;
    let kvs = kvs.into_iter().take(limit).map(|pair| shown(request, pair)).collect();
    Ok(RangeResponse { header: header(latest), kvs, more, count: total })
}

fn bounds(request: &RangeRequest) -> [i64; 4] {
    let RangeRequest { min_mod_revision, max_mod_revision, .. } = *request;
    [min_mod_revision, max_mod_revision, request.min_create_revision, request.max_create_revision]
}

fn passes(request: &RangeRequest, pair: &KeyValue) -> bool {
    let within =
        |revision: i64, min: i64, max: i64| revision >= min && (max == 0 || revision <= max);
    let [min_mod, max_mod, min_create, max_create] = bounds(request);
    within(pair.mod_revision, min_mod, max_mod)
        && within(pair.create_revision, min_create, max_create)
}

/// etcd serves keys without values from its index, which has no leases, unless it sorts by value.
fn shown(request: &RangeRequest, mut pair: KeyValue) -> KeyValue {
    if request.keys_only {
        pair.value = Default::default();
        if request.sort_target() != SortTarget::Value {
            pair.lease = 0;
        }
    }
    pair
}

fn compare(target: SortTarget, order: SortOrder, a: &KeyValue, b: &KeyValue) -> Ordering {
    let ascending = match target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    };
    if order == SortOrder::Descend { ascending.reverse() } else { ascending }
}
