//! Leases and their deadlines.
//!
//! A lease never expires sooner than its TTL after its last acknowledged renewal, whichever member
//! leads. If its row has a deadline, the next sequencer keeps it. If not, the next sequencer grants
//! the whole TTL again. So:
//!
//! - a grant records the deadline;
//! - the first renewal after that removes it from the row, and further ones change only memory;
//! - the deadline is recorded again when renewals stop, and when another sequencer takes over.
//!
//! Elections therefore restart a lease that nobody renews at most once.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::layout::LeaseRecord;

pub const MAX_LEASES: usize = 1 << 20;

/// A shorter TTL would not outlast an election. As in etcd, it is raised to this minimum.
pub const MIN_TTL_SECONDS: i64 = 2;
pub const MAX_TTL_SECONDS: i64 = 9_000_000_000;

/// How far the timestamps' clock may jump ahead when placement's leader changes. A new sequencer
/// adds it to every recorded deadline. It is also the time that holders have to find that
/// sequencer, or to retry a refused renewal.
pub const TAKEOVER_GRACE: Duration = Duration::from_secs(4);

#[derive(Clone, Debug)]
pub struct Lease {
    /// In seconds.
    pub ttl: i64,
    pub owner: Bytes,
    pub deadline: Instant,
    /// Whether some of the lease's keys are already deleted. If so, it has expired and cannot be
    /// renewed.
    pub is_revoked: bool,
    /// Whether the lease's row may have a deadline, or is about to be deleted. If so, a renewal
    /// needs a commit.
    is_recorded: bool,
    /// When the lease must be recorded or revoked.
    due: Instant,
}

impl Lease {
    /// A lease that begins now, with its deadline recorded in its row.
    pub fn granted(ttl: i64, owner: Bytes, now: Instant) -> Lease {
        let deadline = now + seconds(ttl);
        Lease { ttl, owner, deadline, is_revoked: false, is_recorded: true, due: deadline }
    }

    /// The lease after a renewal, with no deadline in its row. Clients renew after a third of the TTL.
    pub fn renewed(&self, now: Instant) -> Lease {
        let (ttl, owner) = (seconds(self.ttl), self.owner.clone());
        Lease {
            ttl: self.ttl,
            owner,
            deadline: now + ttl,
            is_revoked: false,
            is_recorded: false,
            due: now + ttl * 2 / 3,
        }
    }

    /// The lease after a partial revocation. It expires at once, which deletes its remaining keys.
    pub fn revoked(self, now: Instant) -> Lease {
        Lease { deadline: now, is_revoked: true, is_recorded: true, due: now, ..self }
    }

    /// The lease of a row, for a sequencer that takes over. `now_ms` is the current time in the
    /// milliseconds of timestamps.
    pub fn resumed(record: LeaseRecord, now: Instant, now_ms: u64) -> Lease {
        let (ttl, owner) =
            (record.ttl.clamp(0, MAX_TTL_SECONDS), Bytes::copy_from_slice(&record.owner));
        if record.is_revoked {
            return Lease::granted(ttl, owner, now).revoked(now);
        }
        let Some(deadline_ms) = record.deadline_ms else {
            return Lease { is_recorded: false, due: now, ..Lease::granted(ttl, owner, now) };
        };
        let left = Duration::from_millis(deadline_ms.saturating_sub(now_ms)) + TAKEOVER_GRACE;
        let deadline = now + left.min(seconds(ttl));
        Lease { ttl, owner, deadline, is_revoked: false, is_recorded: true, due: deadline }
    }

    /// The lease once its row has the deadline.
    pub fn recorded(&self) -> Lease {
        Lease { is_recorded: true, due: self.deadline, ..self.clone() }
    }

    /// The lease extended by the time that its commit took, because clients count from the
    /// response.
    pub fn delayed(self, by: Duration) -> Lease {
        if self.is_revoked {
            return self;
        }
        Lease { deadline: self.deadline + by, due: self.due + by, ..self }
    }

    /// The lease's row at this moment.
    pub fn record(&self, now: Instant, now_ms: u64) -> LeaseRecord {
        let left = self.deadline.saturating_duration_since(now).as_millis() as u64;
        let deadline_ms = self.is_recorded.then_some(now_ms + left + 1);
        LeaseRecord {
            ttl: self.ttl,
            deadline_ms,
            owner: self.owner.clone(),
            is_revoked: self.is_revoked,
        }
    }

    /// Whether a caller that is confined to `prefix` may use it.
    pub fn is_open_to(&self, prefix: &[u8]) -> bool {
        self.owner.starts_with(prefix)
    }
}

fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(ttl.unsigned_abs())
}

#[derive(Default)]
pub struct Leases {
    by_id: HashMap<i64, Lease>,
    by_due: BTreeSet<(Instant, i64)>,
}

impl Leases {
    pub fn get(&self, id: i64) -> Option<&Lease> {
        self.by_id.get(&id)
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&i64, &Lease)> {
        self.by_id.iter()
    }

    /// Replaces a lease, or with `None` removes it.
    pub fn set(&mut self, id: i64, lease: Option<Lease>) {
        if let Some(old) = self.by_id.remove(&id) {
            self.by_due.remove(&(old.due, id));
        }
        if let Some(lease) = lease {
            self.by_due.insert((lease.due, id));
            self.by_id.insert(id, lease);
        }
    }

    /// Renews a lease if that needs no commit, and returns its TTL.
    pub fn renew(&mut self, id: i64, prefix: &[u8], now: Instant) -> Option<i64> {
        let lease = self.get(id).filter(|lease| !lease.is_recorded && lease.is_open_to(prefix))?;
        let (ttl, renewed) = (lease.ttl, lease.renewed(now));
        self.set(id, Some(renewed));
        Some(ttl)
    }

    pub fn next_due(&self) -> Option<Instant> {
        self.by_due.first().map(|(due, _)| *due)
    }

    /// Takes up to `limit` leases that have expired or must be recorded, and returns their previous
    /// state. From now on, their renewals wait for the sequencer. Expired leases stay due until
    /// they are removed.
    pub fn take_due(&mut self, now: Instant, limit: usize) -> Vec<(i64, Lease)> {
        let due = self.by_due.iter().take_while(|(due, _)| *due <= now).take(limit);
        let taken: Vec<(i64, Lease)> = due.map(|(_, id)| (*id, self.by_id[id].clone())).collect();
        taken.iter().for_each(|(id, lease)| self.set(*id, Some(lease.recorded())));
        taken
    }
}
