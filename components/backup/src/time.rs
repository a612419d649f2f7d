//! Timestamps as times of day, in RFC 3339, and back.

use std::time::{Duration, UNIX_EPOCH};

use esker_model::Timestamp;
use esker_model::timestamp::MAX_PHYSICAL;

/// A timestamp's time in UTC, to the second.
pub fn time_of(at: Timestamp) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(at.physical())).to_string()
}

/// The first timestamp of a time such as `2026-03-01T14:30:00Z` or `2026-03-01 15:30 +01:00`. `None`
/// for a time without a zone, which could mean any.
pub fn timestamp_of(time: &str) -> Option<Timestamp> {
    let time = time.trim().to_ascii_uppercase();
    let (local, offset_minutes) = match time.strip_suffix('Z').or_else(|| time.strip_suffix("UTC"))
    {
        Some(local) => (local, 0),
        None => {
            let (local, zone) = time.split_at(time.rfind(['+', '-']).filter(|at| *at > 10)?);
            let digits = format!("{:0<4}", zone[1..].replace(':', ""));
            let number =
                digits.parse::<u16>().ok().filter(|_| zone.len() >= 3 && digits.len() == 4)?;
            let (hours, minutes) = (i64::from(number / 100), i64::from(number % 100));
            let offset = (hours < 24 && minutes < 60).then_some(hours * 60 + minutes)?;
            (local, if zone.starts_with('-') { -offset } else { offset })
        }
    };
    let seconds = if local.matches(':').count() == 1 { ":00" } else { "" };
    let local = Some(format!("{}{seconds}", local.trim_end())).filter(|local| local.is_ascii())?;
    let since_epoch =
        humantime::parse_rfc3339_weak(&local).ok()?.duration_since(UNIX_EPOCH).ok()?;
    let ms = u64::try_from(since_epoch.as_millis())
        .ok()?
        .checked_add_signed(-offset_minutes * 60_000)?;
    (ms <= MAX_PHYSICAL).then(|| Timestamp::new(ms, 0))
}

/// A timestamp and its time, for messages.
pub(crate) fn describe(at: Timestamp) -> String {
    format!("{} ({})", at.0, time_of(at))
}
