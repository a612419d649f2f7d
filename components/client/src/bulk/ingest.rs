//! The ingest of many keys: ordinary log entries of up to 3 MiB, for several regions at a time.
//!
//! Each region receives its entries one at a time and in key order, so that its stores flush files
//! that do not overlap.

use bytes::Bytes;
use esker_model::limits::MAX_COMMAND_BYTES;
use esker_rpc::proto::bulkpb::{self, IngestRequest, RawIngestRequest};

use super::{BulkClient, BulkError, Entry, Family, LockWait, Space};
use crate::error::ClientError;
use crate::kv::{KvClient, MAX_INGEST_BYTES};

/// The size counted for each entry on top of its key and value. It bounds the number of keys in a
/// request.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// How often raw entries are resent when their region cannot tell whether it has applied them.
const MAX_RAW_ROUNDS: usize = 4;

/// Whether an ingest checks that no key is both raw and transactional.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyModes {
    /// A key that has a value of the other kind is refused, as it is by a put.
    Check,
    /// No check, for data that comes unchanged from a cluster.
    Ignore,
}

fn key(entry: &bulkpb::Entry) -> &Bytes {
    &entry.key
}

/// The overhead must not push an entry that a put would accept over the limit.
fn size(entry: &bulkpb::Entry) -> usize {
    let bytes = entry.key.len() + entry.value.len();
    bytes + ENTRY_OVERHEAD_BYTES.min(MAX_COMMAND_BYTES.saturating_sub(bytes))
}

impl BulkClient {
    /// Writes entries, which may come in any order. If a key appears twice, the last entry wins. A
    /// load is fastest as a sequence of calls of about 2 MiB each, in ascending key order.
    ///
    /// The call is not atomic, and may be repeated. Transactional entries become ordinary versions at fresh
    /// timestamps. They wait for the locks of transactions, and overwrite whatever those have committed.
    ///
    /// After a lost response, raw entries may be written twice, also after the call has returned. So nothing else
    /// should write their keys during a load.
    ///
    /// # Errors
    /// After any error, some entries may have been written, or may still be written.
    pub async fn ingest(
        &self,
        space: Space,
        entries: Vec<Entry>,
        modes: KeyModes,
    ) -> Result<(), BulkError> {
        let mut entries: Vec<_> = entries.into_iter().rev().map(Entry::into_wire).collect();
        entries.sort_by(|a, b| a.key.cmp(&b.key));
        entries.dedup_by(|earlier, last| earlier.key == last.key);
        let ignores_key_modes = modes == KeyModes::Ignore;
        let mut entries = entries.into_iter().peekable();
        loop {
            let (mut round, mut bytes) = (Vec::new(), 0);
            while let Some(entry) =
                entries.next_if(|entry| bytes == 0 || bytes + size(entry) <= MAX_INGEST_BYTES)
            {
                bytes += size(&entry);
                round.push(entry);
            }
            match space {
                _ if round.is_empty() => return Ok(()),
                Space::Txn => self.ingest_txn(round, ignores_key_modes).await?,
                Space::Raw(family) => self.ingest_raw(family, round, ignores_key_modes).await?,
            }
        }
    }

    /// The client whose requests name the keyspace that is written.
    fn writer(&self) -> KvClient {
        let mut kv = self.kv().clone();
        kv.keyspace = self.keyspace.map(crate::kv::Keyspace::Named);
        kv
    }

    async fn ingest_txn(
        &self,
        mut left: Vec<bulkpb::Entry>,
        ignores_key_modes: bool,
    ) -> Result<(), BulkError> {
        // All attempts share one start timestamp, by which a store recognises the keys that it has
        // already written. The snapshot keeps automatic garbage collection from passing that
        // timestamp.
        let (mut start, mut wait) =
            (self.txn.snapshot(self.txn.timestamp().await?), LockWait::new());
        let kv = self.writer();
        while !left.is_empty() {
            let start_ts = start.timestamp().0;
            let request =
                |entries| IngestRequest { context: None, entries, start_ts, ignores_key_modes };
            let sent = kv.fan_out(std::mem::take(&mut left), key, size, request).await;
            if let Some(error) = sent.error {
                return Err(error.into());
            }
            let (mut locks, mut is_too_old) = (Vec::new(), false);
            for (part, response) in sent.completed {
                if response.locks.is_empty() && response.safe_point == 0 {
                    wait = LockWait::new();
                    continue;
                }
                is_too_old |= response.safe_point != 0;
                locks.extend(response.locks);
                left.extend(part.items);
            }
            if is_too_old {
                start = self.txn.snapshot(self.txn.timestamp().await?);
            }
            if !locks.is_empty() {
                wait.resolve(&self.txn, locks, None).await?;
            }
        }
        Ok(())
    }

    async fn ingest_raw(
        &self,
        family: Family,
        entries: Vec<bulkpb::Entry>,
        ignores_key_modes: bool,
    ) -> Result<(), BulkError> {
        let family = family.to_wire();
        let request =
            |entries| RawIngestRequest { context: None, entries, family, ignores_key_modes };
        let (kv, mut rounds) = (self.writer(), 1);
        loop {
            let sent = kv.fan_out(entries.clone(), key, size, request).await;
            let Some(error) = sent.error else { return Ok(()) };
            // A write tag covers one request to one region, and the keys may have moved to other
            // regions since.
            let is_unknown =
                !sent.lost.is_empty() || matches!(error, ClientError::OutcomeUnknown { .. });
            if !is_unknown || rounds == MAX_RAW_ROUNDS {
                return Err(error.into());
            }
            rounds += 1;
        }
    }
}
