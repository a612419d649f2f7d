//! Timestamps as times of day, in RFC 3339, and back.

use std::time::{Duration, UNIX_EPOCH};

use esker_model::Timestamp;
use esker_model::timestamp::MAX_PHYSICAL;

/// A timestamp's time in UTC, to the second.
pub fn time_of(at: Timestamp) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(at.physical())).to_string()
}

/// The first timestamp of a time such as `2026-03-01T14:30:00Z` or `2026-03-01 15:30+01:00`. A time
/// without a zone is ambiguous, and gives `None`.
pub fn timestamp_of(time: &str) -> Option<Timestamp> {
    let time: jiff::Timestamp = time.trim().parse().ok()?;
    let ms = u64::try_from(time.as_millisecond()).ok()?;
    (ms <= MAX_PHYSICAL).then(|| Timestamp::new(ms, 0))
}

/// A timestamp and its time, for messages.
pub(crate) fn describe(at: Timestamp) -> String {
    format!("{} ({})", at.0, time_of(at))
}
