//! The parts that long-running commands share: a progress line, the rate limit, and their errors.

use esker_backup::{Progress, RateLimit, Status};
use esker_common::setting::parse_size;
use indicatif::BinaryBytes;

use super::error::CliError;
use super::output::watch;
use super::view::duration;

/// Below this rate one batch would take minutes.
const MIN_BYTES_PER_SECOND: u64 = 64 << 10;

/// Waits for `work`, and meanwhile shows its step, its rate and the time left on a terminal.
pub async fn show<T>(progress: &Progress, work: impl Future<Output = T>) -> T {
    watch(work, async || Some(line(&progress.status()))).await
}

fn line(status: &Status) -> String {
    let mut parts = Vec::new();
    parts.extend(status.fraction().map(|fraction| format!("{:.0} %", (fraction * 100.0).floor())));
    if status.records > 0 {
        parts.push(format!("{} records", status.records));
        parts.push(format!("{} at {}/s", size(status.bytes), size(status.bytes_per_second())));
    }
    let left = status.time_left().map(|left| u64::try_from(left.as_millis()).unwrap_or(u64::MAX));
    parts.extend(left.map(|ms| format!("{} left", duration(ms))));
    if parts.is_empty() {
        return status.step.to_owned();
    }
    format!("{}: {}", status.step, parts.join(", "))
}

/// A number of bytes, such as `1.50 MiB`.
pub fn size(bytes: u64) -> String {
    BinaryBytes(bytes).to_string()
}

/// Parses the value of `--rate-limit`: a size per second, or `off`.
pub fn rate_limit(typed: &str) -> Result<RateLimit, String> {
    if matches!(typed.trim().to_lowercase().as_str(), "off" | "none" | "unlimited" | "0") {
        return Ok(RateLimit::unlimited());
    }
    let rate = parse_size(typed).filter(|rate| *rate >= MIN_BYTES_PER_SECOND);
    rate.map(RateLimit::new)
        .ok_or_else(|| "write a size per second from 64KiB, such as 200MiB, or `off`".to_owned())
}

impl From<esker_backup::Error> for CliError {
    fn from(error: esker_backup::Error) -> Self {
        match error {
            esker_backup::Error::Client(error) => error.into(),
            error => CliError::Server(error.into()),
        }
    }
}
