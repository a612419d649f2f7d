//! The progress of long operations. An operation updates the counts, and its caller reads them at any
//! time.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A shared handle on the progress of one operation. Clones see the same counts.
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    status: Status,
    began: Option<Instant>,
}

/// How far the current step of an operation is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// What is being done, such as `copying`. Empty before the first step.
    pub step: &'static str,
    /// The records that this step has handled.
    pub records: u64,
    /// The bytes of their keys and values.
    pub bytes: u64,
    /// The work that is done, in the unit of `total`.
    pub done: u64,
    /// The work of the whole step, if that is known. Only its ratio to `done` has a meaning.
    pub total: Option<u64>,
    /// The time since the step began.
    pub elapsed: Duration,
    /// The part of `done` that an earlier, interrupted run did.
    skipped: u64,
}

impl Progress {
    /// A handle that has counted nothing.
    pub fn new() -> Self {
        Self::default()
    }

    /// The counts at this moment.
    pub fn status(&self) -> Status {
        let state = self.0.lock();
        let elapsed = state.began.map(|began| began.elapsed()).unwrap_or_default();
        Status { elapsed, ..state.status.clone() }
    }

    /// Begins a step with `total` units of work, and resets the counts.
    pub(crate) fn begin(&self, step: &'static str, total: Option<u64>) {
        let status = Status { step, total, ..Status::default() };
        *self.0.lock() = State { status, began: Some(Instant::now()) };
    }

    /// Counts records and their bytes.
    pub(crate) fn add(&self, records: u64, bytes: u64) {
        let status = &mut self.0.lock().status;
        status.records += records;
        status.bytes += bytes;
    }

    /// Counts units of work.
    pub(crate) fn advance(&self, units: u64) {
        self.0.lock().status.done += units;
    }

    /// Counts units of work that an earlier run did. They say nothing about the time left.
    pub(crate) fn skip(&self, units: u64) {
        let status = &mut self.0.lock().status;
        status.done += units;
        status.skipped += units;
    }
}

impl Status {
    /// The part of the step that is done, from 0 to 1.
    pub fn fraction(&self) -> Option<f64> {
        self.total
            .filter(|total| *total > 0)
            .map(|total| (self.done as f64 / total as f64).min(1.0))
    }

    /// The step's average rate.
    pub fn bytes_per_second(&self) -> u64 {
        (self.bytes as f64 / self.elapsed.as_secs_f64().max(0.001)) as u64
    }

    /// How long the step will take from now, at its average rate. `None` until about a thousandth of it
    /// is done.
    pub fn time_left(&self) -> Option<Duration> {
        let (done, left) = (self.done - self.skipped, self.total?.checked_sub(self.done)?);
        if done < left / 1_000 {
            return None;
        }
        Duration::try_from_secs_f64(self.elapsed.as_secs_f64() * left as f64 / done as f64).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resumed_work_counts_as_done_and_not_as_speed() {
        let progress = Progress::new();
        progress.begin("copying", Some(100));
        progress.skip(50);
        assert_eq!(progress.status().time_left(), None);
        progress.advance(10);
        progress.add(1, 4_000);
        let status = Status { elapsed: Duration::from_secs(2), ..progress.status() };
        assert_eq!(status.fraction(), Some(0.6));
        assert_eq!(status.bytes_per_second(), 2_000);
        assert_eq!(status.time_left(), Some(Duration::from_secs(8)));
        assert_eq!(Status { total: Some(1 << 30), ..status }.time_left(), None);
    }
}
