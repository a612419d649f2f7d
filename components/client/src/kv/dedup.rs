//! Write deduplication, the client's side: request ids (write tags) that make a retry safe, and the
//! state of a write over its attempts.
//!
//! An attempt whose outcome is unknown may be applied at any time, even after later writes. So all
//! attempts of one write carry the same tag, and each region keeps the tags of applied writes in
//! its deduplication table. The region applies the first attempt that it sees, and no other. A tag
//! has a *horizon*: a log index that the region had applied before the first attempt was sent, so
//! the write can only lie after it. If the table no longer covers everything since the horizon, the
//! region refuses the write.
//!
//! Horizons come with the responses to tagged writes and with that refusal. So a client that writes
//! to a region knows a fresh horizon. Without one, 0 is enough until the region has trimmed its
//! table.
//!
//! Three things end a write with [`ClientError::OutcomeUnknown`] instead of another attempt:
//!
//! - a store that does not deduplicate writes;
//! - a region whose table has been trimmed past the horizon;
//! - a split or a merge that moved the key into another region. That region has its own log, so its
//!   indexes are not comparable, and it does not know which writes the former region applied.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use esker_model::RegionId;
use esker_mutants::bug;
use esker_rpc::proto::kvrpcpb::WriteTag;
use fnv::FnvHashMap;
use parking_lot::RwLock;

use super::cache::MAX_CACHED_REGIONS;
use crate::error::ClientError;

/// The source of a client's tags.
pub(super) struct TagSource {
    client: u64,
    next: AtomicU64,
    /// For each region, an index that it has applied. This stays valid, because a region keeps its
    /// log through splits, and its id is never reused.
    horizons: RwLock<FnvHashMap<RegionId, AtomicU64>>,
}

impl Default for TagSource {
    fn default() -> Self {
        TagSource { client: rand::random(), next: AtomicU64::new(1), horizons: RwLock::default() }
    }
}

impl TagSource {
    fn horizon(&self, region: RegionId) -> u64 {
        self.horizons.read().get(&region).map_or(0, |known| known.load(Ordering::Relaxed))
    }

    /// Records that the region has applied its log up to this index.
    pub(super) fn advance_horizon(&self, region: RegionId, index: u64) {
        if let Some(known) = self.horizons.read().get(&region) {
            // All writes in one log entry report the same index, so only the first needs to store
            // it.
            if known.load(Ordering::Relaxed) < index {
                known.fetch_max(index, Ordering::Relaxed);
            }
            return;
        }
        let mut horizons = self.horizons.write();
        if horizons.len() >= MAX_CACHED_REGIONS {
            // A dropped horizon is learned again when needed, at the cost of one refusal for each
            // region.
            horizons.clear();
        }
        horizons.entry(region).or_default().fetch_max(index, Ordering::Relaxed);
    }

    /// Notes that the region refused a horizon, and is applied up to this index. That may be less
    /// than was known: a region that has lost most of its replicas permanently continues with a
    /// shorter log.
    pub(super) fn reset_horizon(&self, region: RegionId, index: u64) {
        if let Some(known) = self.horizons.read().get(&region) {
            known.store(index, Ordering::Relaxed);
            return;
        }
        self.advance_horizon(region, index);
    }
}

/// The state of one write over all its attempts. Each attempt makes the same changes to one region.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteState {
    /// Assigned when the write is first sent, because reads need none.
    sequence: Option<u64>,
    /// The region that the write was sent to, and the horizon that went with it.
    first: Option<(RegionId, u64)>,
    /// Why the outcome of an attempt is not known.
    unknown: Option<String>,
}

impl WriteState {
    /// The tag for the next attempt, or `None` if the region would not recognise the attempt as the
    /// same write.
    pub(super) fn tag(&mut self, tags: &TagSource, region: RegionId) -> Option<WriteTag> {
        let (_, horizon) = match self.first {
            Some(first) if first.0 == region => first,
            Some(_) if self.unknown.is_some() => return None,
            // Earlier attempts had no effect and never will.
            _ => *self.first.insert((region, tags.horizon(region))),
        };
        let sequence =
            *self.sequence.get_or_insert_with(|| tags.next.fetch_add(1, Ordering::Relaxed));
        Some(WriteTag { client: tags.client, sequence, horizon })
    }

    /// Notes that an attempt may have been applied, or may be applied later.
    pub(super) fn mark_ambiguous(&mut self, reason: String) {
        self.unknown = Some(reason);
    }

    /// Notes that the region did not apply the write, and needs a fresher horizon.
    pub(super) fn discard_horizon(&mut self) {
        assert!(self.unknown.is_none(), "a write that may have been applied keeps its horizon");
        self.first = None;
    }

    /// Why it is not known whether the write happened; `None` if it is known.
    pub(crate) fn unknown(&self) -> Option<&str> {
        self.unknown.as_deref()
    }

    /// The final error of a call that failed with `error`. It becomes `OutcomeUnknown` if any
    /// attempt may have been applied.
    pub(super) fn final_error(
        &self,
        call: &'static str,
        key: &[u8],
        error: ClientError,
    ) -> ClientError {
        if bug!(ReportUnknownWriteAsFailed) {
            return error;
        }
        if self.unknown.is_some() { unknown(call, key, error) } else { error }
    }
}

/// Turns `error` into `OutcomeUnknown`, for a call of which a part may have been applied.
pub(crate) fn unknown(call: &'static str, key: &[u8], error: ClientError) -> ClientError {
    let reason = match error {
        ClientError::OutcomeUnknown { .. } => return error,
        ClientError::Deadline { waited, reason, .. } => {
            format!("gave up after {waited:?}: {reason}")
        }
        other => other.to_string(),
    };
    ClientError::OutcomeUnknown { call, key: Bytes::copy_from_slice(key), reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_keeps_its_tag_and_horizon() {
        let tags = TagSource::default();
        tags.advance_horizon(RegionId(7), 40);
        let mut write_state = WriteState::default();
        let first = write_state.tag(&tags, RegionId(7)).expect("a tag");
        assert_eq!(first.horizon, 40);
        tags.advance_horizon(RegionId(7), 90);
        tags.advance_horizon(RegionId(7), 60);
        write_state.mark_ambiguous("disconnected".into());
        assert_eq!(write_state.tag(&tags, RegionId(7)), Some(first));
        let next = WriteState::default().tag(&tags, RegionId(7)).expect("a tag");
        assert_eq!(
            (next.client, next.horizon),
            (first.client, 90),
            "responses overtake each other"
        );
        assert_ne!(next.sequence, first.sequence);
        tags.reset_horizon(RegionId(7), 70);
        let horizon = WriteState::default().tag(&tags, RegionId(7)).map(|tag| tag.horizon);
        assert_eq!(horizon, Some(70), "the region has refused 90");
    }

    #[test]
    fn a_horizon_is_never_used_for_another_region() {
        let tags = TagSource::default();
        tags.advance_horizon(RegionId(7), 40);
        let mut write_state = WriteState::default();
        assert_eq!(write_state.tag(&tags, RegionId(7)).map(|tag| tag.horizon), Some(40));
        assert_eq!(
            write_state.tag(&tags, RegionId(8)).map(|tag| tag.horizon),
            Some(0),
            "nothing is known of it"
        );
        write_state.mark_ambiguous("disconnected".into());
        assert_eq!(write_state.tag(&tags, RegionId(7)), None, "region 8 may have applied it");
        assert!(write_state.tag(&tags, RegionId(8)).is_some());
    }

    #[test]
    fn an_ambiguous_write_returns_outcome_unknown() {
        let deadline = || ClientError::Deadline {
            call: "put",
            key: "a".into(),
            waited: std::time::Duration::from_millis(300),
            reason: "region 1: it has no leader".into(),
        };
        let mut write_state = WriteState::default();
        let error = write_state.final_error("put", b"a", deadline());
        assert!(matches!(error, ClientError::Deadline { .. }), "{error}");
        write_state.mark_ambiguous("disconnected".into());
        assert_eq!(
            write_state.final_error("put", b"a", deadline()).to_string(),
            "put of key a may or may not have happened (gave up after 300ms: region 1: it has no \
             leader): it can still happen after a read, so repeat it only if it is safe to apply twice"
        );
    }
}
