//! Versionstamped keys. A stamp contains the commit timestamp, so the client chooses that timestamp
//! before it prewrites the keys, and the transaction commits at it or not at all.
//!
//! Nobody may have read the keys at or after that timestamp, or a consumer would have moved its
//! cursor past them. Consumers poll at ever newer timestamps, so the client chooses one with a
//! *lead* over placement's time, and lengthens the lead whenever it was too short.
//!
//! | keys | who finds that the lead was long enough |
//! |---|---|
//! | in one region | the store, which then commits in one phase |
//! | otherwise | the client: placement has not reached the timestamp once all keys are locked |

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use esker_model::Timestamp;
use esker_mutants::bug;
use esker_rpc::proto::kvrpcpb::{KeyRange, Mutation, Op, ResolveLockRequest};
use tokio::time::{Instant, sleep};

use super::{Commit, Progress, Protocol};
use crate::error::{ClientError, ErrorKind};
use crate::txn::buffer::Placeholder;
use crate::txn::millis;

/// The type code of a versionstamp in a tuple.
const VERSIONSTAMP_CODE: u8 = 0x33;

/// The size of a versionstamp in a tuple: its code, the timestamp, and a number.
const STAMP_BYTES: usize = 1 + 8 + 4;

/// The most versionstamped keys of one transaction, so that their numbers fit into a stamp.
const MAX_STAMPS: u32 = 1 << 31;

/// The leads that a one-phase commit tries, in milliseconds. A refusal costs no write.
const ONE_PHASE_LEADS_MS: [u64; 6] = [0, 2, 6, 16, 40, 100];

/// The bounds of the first lead of a two-phase commit, which is twice what its other keys took.
const MIN_LEAD: Duration = Duration::from_millis(2);
const MAX_FIRST_LEAD: Duration = Duration::from_millis(100);

/// What each versionstamped key adds to that lead.
const LEAD_PER_KEY: Duration = Duration::from_micros(30);

/// The most timestamps that a two-phase commit tries.
const MAX_ROUNDS: u32 = 12;

/// A timestamp with a lead has a logical part in this range, which placement seldom reaches. So it is
/// unlikely to be another transaction's commit timestamp.
const AHEAD_LOGICAL: std::ops::Range<u64> = 2048..4000;

/// The write of a versionstamped key, whose stamp is not known yet.
pub(in crate::txn) struct Stamped {
    prefix: Bytes,
    index: u32,
    mutation: Mutation,
}

impl Stamped {
    pub(in crate::txn) fn new(mutation: Mutation, placeholder: Placeholder) -> Self {
        let prefix = mutation.key.slice(..placeholder.prefix_bytes as usize);
        Stamped { prefix, index: placeholder.index, mutation }
    }
}

fn stamped_key(prefix: &[u8], commit: Timestamp, number: u32) -> Bytes {
    [prefix, &[VERSIONSTAMP_CODE], &commit.0.to_be_bytes(), &number.to_be_bytes()].concat().into()
}

/// The key under which a transaction reads its own versionstamped write. It has an incomplete stamp,
/// which sorts after all others.
pub(in crate::txn) fn placeholder_key(prefix: &[u8], index: u32) -> Result<Bytes, ClientError> {
    let max_prefix_bytes = esker_model::limits::MAX_KEY_BYTES - STAMP_BYTES;
    let why = if prefix.len() > max_prefix_bytes {
        format!("the prefix of a versionstamped key has more than {max_prefix_bytes} bytes")
    } else if index >= MAX_STAMPS {
        format!("a transaction writes at most {MAX_STAMPS} versionstamped keys")
    } else {
        let key = stamped_key(prefix, Timestamp::MAX, 0xffff_0000 | index.min(0xffff));
        // An incomplete stamp has 16 bits for its number. Further keys get another element.
        let more = if index < 0xffff { Vec::new() } else { crate::tuple::pack(&index) };
        return Ok([&key[..], &more].concat().into());
    };
    Err(ClientError::labelled(ErrorKind::InvalidInput, why))
}

/// A key that only the transaction `start` locks, and that has no value. It stands for a deleted range
/// that begins at `base`, or for versionstamped keys with that prefix: it can be the primary, and its
/// record tells the outcome. It sorts among the newest stamps, and so shares their region.
pub(in crate::txn) fn anchor(base: &[u8], start: Timestamp) -> Bytes {
    esker_model::anchor::key(&stamped_key(base, start, 0), start)
}

impl Commit<'_> {
    /// The mutations of the versionstamped keys, for a commit at `commit`.
    pub(super) fn stamp(&self, commit: Timestamp) -> Vec<Mutation> {
        // Two transactions may choose one timestamp. If their keys are equal too, they conflict.
        let first = (self.salt() as u32 & 0x7fff) << 16;
        let mutation = |stamped: &Stamped| Mutation {
            op: Op::Insert.into(),
            key: stamped_key(&stamped.prefix, commit, first + stamped.index),
            ..stamped.mutation.clone()
        };
        self.stamped.iter().map(mutation).collect()
    }

    /// Bits that differ between transactions.
    fn salt(&self) -> u64 {
        self.start.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32
    }

    /// Chooses the commit timestamp, and adds the keys that have it to the mutations.
    async fn choose_stamp(&mut self, lead_ms: u64) -> Result<Timestamp, ClientError> {
        let mut commit = self.fresh_timestamp().await?;
        self.least = commit;
        if lead_ms > 0 {
            let logical =
                AHEAD_LOGICAL.start + self.salt() % (AHEAD_LOGICAL.end - AHEAD_LOGICAL.start);
            commit = Timestamp::new(commit.physical() + lead_ms, logical);
        }
        let stamped = self.stamp(commit);
        self.mutations.extend(stamped);
        self.exact = Some(commit);
        Ok(commit)
    }

    /// Commits in one phase if the store grants a timestamp. Otherwise the keys that have no stamp
    /// are prewritten.
    pub(super) async fn prewrite_with_stamps(
        &mut self,
        progress: &mut Progress,
    ) -> Result<(), ClientError> {
        // Reads cannot be validated at a timestamp that placement has not reached.
        let leads = if self.reads.is_some() { &[0][..] } else { &ONE_PHASE_LEADS_MS };
        for lead_ms in leads {
            self.choose_stamp(*lead_ms).await?;
            self.prewrite(self.mutations.clone(), progress).await?;
            if !std::mem::take(&mut progress.is_stamp_refused) {
                return Ok(());
            }
            self.mutations.truncate(self.unstamped);
        }
        self.protocol = Protocol::TwoPhases;
        self.prewrite(self.mutations.clone(), progress).await
    }

    /// Prewrites the versionstamped keys of a two-phase commit, and waits until placement has passed
    /// their timestamp. `took` is how long the other keys took.
    pub(super) async fn prewrite_stamps(
        &mut self,
        progress: &mut Progress,
        took: Duration,
    ) -> Result<(), ClientError> {
        let mut lead =
            (took * 2).clamp(MIN_LEAD, MAX_FIRST_LEAD) + LEAD_PER_KEY * self.stamped.len() as u32;
        for _ in 0..MAX_ROUNDS {
            self.discard_stamps(progress).await?;
            let began = Instant::now();
            let commit = self.choose_stamp(millis(lead)).await?;
            self.prewrite(self.mutations[self.unstamped..].to_vec(), progress).await?;
            let now = self.client.timestamp().await?;
            if now.next() < commit || bug!(KeepOvertakenStamps) {
                let wait = Duration::from_millis(commit.physical().saturating_sub(now.physical()));
                self.client.kv.within_deadline(sleep(wait)).await;
                return self.wait_for(commit).await;
            }
            lead = (began.elapsed() * 2).clamp(lead * 2, lead * 8);
        }
        Err(self.gave_up("placement's time kept overtaking its versionstamps"))
    }

    /// Rolls back the keys of a timestamp that was given up. They must be gone before the primary
    /// commits, because whoever met their locks would commit them.
    async fn discard_stamps(&mut self, progress: &mut Progress) -> Result<(), ClientError> {
        let stamped = self.mutations[self.unstamped..].iter();
        let keys: Vec<Bytes> = stamped.map(|mutation| mutation.key.clone()).collect();
        // Unlike a rollback request, this one leaves the primary alone. It names an empty range, because
        // keys alone would also release the transaction's range locks over them, and undo its deletions.
        let start_version = self.start.0;
        let request = |keys: Vec<Bytes>| {
            let empty = |key: &Bytes| KeyRange { start_key: key.clone(), end_key: key.clone() };
            let ranges = Vec::from_iter(keys.first().map(empty));
            ResolveLockRequest { start_version, keys, ranges, ..Default::default() }
        };
        self.client
            .send_for_keys(keys.clone(), request, |response| response.error.map(|error| *error))
            .await?;
        let keys = BTreeSet::from_iter(keys);
        progress.written.retain(|key| !keys.contains(key));
        self.mutations.truncate(self.unstamped);
        Ok(())
    }
}
