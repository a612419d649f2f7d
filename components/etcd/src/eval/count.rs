//! The number of keys in a span at a revision: its current keys, minus the net growth since that
//! revision.

use bytes::Bytes;
use parking_lot::Mutex;

use crate::error::Result;
use crate::layout;
use crate::log::Entries;
use crate::span::{Span, successor};
use crate::state::State;
use crate::state::counts::{Counted, SPAN_KEYS};
use crate::storage::Scan;
use crate::view::View;

/// A scan stores this many counted spans in each hold of the state's lock.
const SPANS_PER_LOCK: usize = 64;

/// Reading this many revisions of the log costs about as much as reading one pair.
const REVISIONS_PER_PAIR: i64 = 4;

/// Counts the keys of `span` at `revision`. Pass `state` only if the view has no uncommitted
/// writes.
pub async fn count(
    view: &View,
    state: Option<&Mutex<State>>,
    span: &Span,
    revision: i64,
) -> Result<i64> {
    let latest = view.head.revision;
    if span.is_empty() {
        return Ok(0);
    }
    let (mut keys, gaps) = match state {
        Some(state) => {
            let state = state.lock();
            state.counts.sum(span, latest, &state.recent)
        }
        None => (0, vec![span.clone()]),
    };
    for gap in &gaps {
        let is_inner = gap.start != span.start && gap.end != span.end;
        keys += scan(view, state, gap, is_inner).await?;
    }
    if revision == latest {
        return Ok(keys);
    }
    if let Some(added) =
        state.and_then(|state| added_recently(&state.lock(), span, revision, latest))
    {
        return Ok(keys - added);
    }
    if state.is_some() && latest - revision <= keys * REVISIONS_PER_PAIR {
        let mut entries = Entries::new(view, revision + 1);
        while let Some(entry) = entries.next().await? {
            keys -= if span.contains(&entry.key) { entry.growth() } else { 0 };
        }
        return Ok(keys);
    }
    let (mut pairs, mut keys) = (view.pairs(span, revision, usize::MAX), 0);
    while pairs.next().await?.is_some() {
        keys += 1;
    }
    Ok(keys)
}

fn added_recently(state: &State, span: &Span, after: i64, last: i64) -> Option<i64> {
    let changes = state.recent.since(after + 1)?.take_while(|change| change.revision() <= last);
    Some(
        changes
            .filter(|change| span.contains(&change.pair.key))
            .map(|change| change.growth())
            .sum(),
    )
}

/// Counts the current keys of a gap, and stores the partial sums in `state`. A gap between two
/// counted spans is recorded completely, however few keys it has.
async fn scan(
    view: &View,
    state: Option<&Mutex<State>>,
    gap: &Span,
    is_inner: bool,
) -> Result<i64> {
    let learn = |spans: Vec<Counted>| {
        if let Some(state) = state.filter(|_| !spans.is_empty()) {
            let state = &mut *state.lock();
            state.counts.learn(spans, view.head.revision, &state.recent);
        }
    };
    let mut rows = view.rows(layout::pair_rows(gap), Scan::Keys, usize::MAX);
    let (mut keys, mut start, mut spans) = (0, Bytes::copy_from_slice(&gap.start), Vec::new());
    while let Some((row, _)) = rows.next().await? {
        keys += 1;
        if keys % SPAN_KEYS == 0 {
            let end = successor(layout::pair_key(&row));
            spans.push(Counted {
                start: std::mem::replace(&mut start, end.clone()),
                end,
                keys: SPAN_KEYS,
            });
        }
        if spans.len() == SPANS_PER_LOCK {
            learn(std::mem::take(&mut spans));
        }
    }
    if let Some(end) = gap.end.clone().filter(|end| is_inner && start < *end) {
        spans.push(Counted { start, end, keys: keys % SPAN_KEYS });
    }
    learn(spans);
    Ok(keys)
}
