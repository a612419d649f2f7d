//! A backup's GC barrier: short-lived and renewed while it runs, and afterwards either removed or
//! left for the next increment.

use std::time::Duration;

use tokio::time::sleep;

use crate::format::Header;
use crate::scan::Session;
use crate::{KeyKind, Result};

const NAME_PREFIX: &str = "backup-";
/// The renewals within one lifetime. There are enough that a failover of placement cannot let the
/// barrier expire.
const RENEWALS: u32 = 10;
const MIN_LIFETIME: Duration = Duration::from_secs(1);

pub(super) struct Hold<'a> {
    session: &'a Session,
    header: &'a Header,
    lifetime: Duration,
}

/// The ids of the backups that have a barrier, each with the time that it has left.
pub(super) async fn live(session: &Session) -> Result<Vec<(String, Duration)>> {
    let barriers = session.client.placement().calls().gc_state().await?.gc_barriers;
    let ours = barriers.into_iter().filter_map(|barrier| {
        let left = Duration::from_secs(u64::try_from(barrier.ttl_seconds).unwrap_or(0));
        Some((barrier.barrier_id.strip_prefix(NAME_PREFIX)?.to_owned(), left))
    });
    Ok(ours.collect())
}

fn name(id: &str) -> String {
    format!("{NAME_PREFIX}{id}")
}

impl<'a> Hold<'a> {
    pub fn new(session: &'a Session, header: &'a Header, lifetime: Duration) -> Self {
        Hold { session, header, lifetime: lifetime.max(MIN_LIFETIME) }
    }

    fn has_versions(&self) -> bool {
        self.header.scope.range(KeyKind::Txn).is_some()
    }

    /// Sets the barrier. Returns whether that was in time: the safe point has not passed it.
    pub async fn take(&self) -> Result<bool> {
        let placement = self.session.client.placement();
        // Raw keys need no versions. Their barrier follows the current time, and only shows that the
        // backup is alive.
        let at = if self.has_versions() {
            self.header.since().unwrap_or(self.header.timestamp)
        } else {
            self.session.now().await?
        };
        match placement.set_gc_barrier(&name(&self.header.id), at, self.lifetime).await {
            Ok(()) => Ok(true),
            Err(error) => match placement.calls().gc_state().await {
                Ok(state) if state.txn_safe_point > at.0 => Ok(false),
                _ => Err(error.into()),
            },
        }
    }

    /// Renews the barrier until `work` ends. If it is lost, the stores refuse the reads.
    pub async fn during<T>(&self, work: impl Future<Output = T>) -> T {
        tokio::select! {
            biased;
            done = work => done,
            never = self.renew() => match never {},
        }
    }

    async fn renew(&self) -> std::convert::Infallible {
        loop {
            sleep(self.lifetime / RENEWALS).await;
            if let Err(error) = self.take().await {
                tracing::debug!(%error, "a backup's GC barrier was not renewed");
            }
        }
    }

    pub async fn release(&self) -> Result<()> {
        Ok(self.session.client.placement().delete_gc_barrier(&name(&self.header.id)).await?)
    }

    /// Keeps the barrier for the next increment, and removes the barriers of the `earlier` backups. It
    /// lasts for `wanted`, or else for the time that theirs had left. Returns that time.
    pub async fn pass_on(
        &self,
        earlier: &[String],
        wanted: Option<Duration>,
    ) -> Result<Option<Duration>> {
        let placement = self.session.client.placement();
        let mut superseded = live(self.session).await?;
        superseded.retain(|(id, _)| earlier.contains(id));
        let time = wanted.or(superseded.iter().map(|(_, left)| *left).max());
        let time = time.filter(|time| *time >= MIN_LIFETIME && self.has_versions());
        match time {
            Some(time) => {
                placement
                    .set_gc_barrier(&name(&self.header.id), self.header.timestamp, time)
                    .await?
            }
            None => self.release().await?,
        }
        for (id, _) in superseded {
            placement.delete_gc_barrier(&name(&id)).await?;
        }
        Ok(time)
    }
}
