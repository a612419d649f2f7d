//! Bounded parallelism, and the retry of a unit of work.

use std::time::Duration;

use esker_client::ErrorKind;
use tokio::task::JoinSet;

use crate::{Error, Result};

/// Units of work that run at once. Each holds up to about 30 MiB.
pub(crate) const WORKERS: usize = 4;
/// Attempts at one unit of work, each of which outlasts an ordinary failover by itself.
const MAX_ATTEMPTS: u32 = 5;
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Runs `task(0)` up to `task(count - 1)`, `workers` at a time, and returns their results in that
/// order. The first error ends all of them, and so does dropping the future.
pub(crate) async fn run_all<T, F>(
    workers: usize,
    count: usize,
    task: impl Fn(usize) -> F,
) -> Result<Vec<T>>
where
    T: Send + 'static,
    F: Future<Output = Result<T>> + Send + 'static,
{
    let (mut running, mut next) = (JoinSet::new(), 0);
    let mut results: Vec<(usize, T)> = Vec::with_capacity(count);
    loop {
        while next < count && running.len() < workers {
            let (number, task) = (next, Box::pin(task(next)));
            running.spawn(async move { (number, task.await) });
            next += 1;
        }
        match running.join_next().await {
            Some(Ok((number, result))) => results.push((number, result?)),
            Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Some(Err(_)) => return Err(Error::new(ErrorKind::Closed, "the runtime has ended")),
            None => break,
        }
    }
    results.sort_by_key(|(number, _)| *number);
    Ok(results.into_iter().map(|(_, result)| result).collect())
}

/// Counts the attempts at work that can be repeated from its start.
#[derive(Default)]
pub(crate) struct Attempts(u32);

impl Attempts {
    /// Returns a result, or `None` after a pause if the work should be tried again.
    pub async fn settle<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        self.0 += 1;
        match result {
            Err(error) if error.is_transient() && self.0 < MAX_ATTEMPTS => {
                tracing::debug!(%error, attempt = self.0, "a part of the work is repeated");
            }
            result => return result.map(Some),
        }
        tokio::time::sleep(RETRY_PAUSE * self.0).await;
        Ok(None)
    }
}
