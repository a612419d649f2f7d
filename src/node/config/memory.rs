//! The memory budget of a node, and its division among caches, memtables and quotas.
//!
//! An operator sets one number. Each part of the node has a share of it, and may be set by itself.
//! A twelfth is for everything that has no bound in bytes, but one in numbers: connections,
//! regions, tables.

use esker_raftstore::config::MAX_DEDUP_CACHE_BYTES;

use super::{Effective, NodeConfig, SettingError, to_usize};

/// The whole is divided into so many shares.
const TOTAL_SHARES: u64 = 64;

/// The least whole that is accepted: the range of `memory-mib` begins there.
pub(super) const MIN_TOTAL_MIB: u64 = 512;

/// The largest memtable of the key-value engine: the range of `write-buffer-mib` ends there.
const MAX_KV_MEMTABLE_MIB: u64 = 4_096;

/// Memtables of the key-value engine and of the log that may be there at once.
pub(super) const MAX_KV_MEMTABLES: u64 = 4;
const MAX_LOG_MEMTABLES: u64 = 3;

/// A memtable of the log is at most this fraction of `log-mib`: its WAL takes as much of the disk.
pub(super) const LOG_MEMTABLES_PER_QUOTA: u64 = 16;

/// What the parts that have a setting of their own take where it is not set.
const BLOCK_CACHE_SHARES: u64 = 8;
const KV_MEMTABLE_SHARES: u64 = 2;
const RESPONSES_SHARES: u64 = 8;

/// The others.
const LOG_MEMTABLE_SHARES: u64 = 4;
const LARGE_REQUESTS_SHARES: u64 = 4;
const WRITES_SHARES: u64 = 8;
const MESSAGES_SHARES: u64 = 2;
const LOG_BACKLOG_SHARES: u64 = 2;
/// Of all apply workers.
const APPLY_BACKLOG_SHARES: u64 = 4;
const LOG_CACHE_SHARES: u64 = 3;
/// All others together.
const OTHER_SHARES: u64 = MAX_LOG_MEMTABLES * LOG_MEMTABLE_SHARES
    + LARGE_REQUESTS_SHARES
    + WRITES_SHARES
    + MESSAGES_SHARES
    + LOG_BACKLOG_SHARES
    + APPLY_BACKLOG_SHARES
    + LOG_CACHE_SHARES;

/// For everything else.
const UNBUDGETED_SHARES: u64 = 5;
const _: () = assert!(
    BLOCK_CACHE_SHARES
        + MAX_KV_MEMTABLES * KV_MEMTABLE_SHARES
        + RESPONSES_SHARES
        + OTHER_SHARES
        + UNBUDGETED_SHARES
        == TOTAL_SHARES,
    "the shares add up to the whole"
);

/// Beyond the whole, the deduplication tables of all apply workers may take this fraction of it.
const DEDUP_CACHE_FRACTION: u64 = 16;
/// One apply worker has space for the tables of several hot regions in any case.
const MIN_DEDUP_CACHE_BYTES: usize = 16 << 20;

/// Bytes for each part of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Memory {
    pub block_cache: usize,
    pub kv_memtable: usize,
    pub log_memtable: usize,
    /// Responses that their clients have not read.
    pub responses: usize,
    /// Requests that are being received, until their responses are sent.
    pub large_requests: usize,
    /// Writes that have no response yet.
    pub writes: usize,
    /// Messages of other stores that no worker has taken.
    pub messages: usize,
    /// Entries that wait for the log's disk.
    pub log_backlog: usize,
    /// Entries that wait to be applied.
    pub apply_backlog: usize,
    /// Entries that stay for followers that lag.
    pub log_cache: usize,
}

impl Memory {
    /// Shares out `whole` MiB. What `config` sets for single parts, they have, and where that is more
    /// than their shares, the others have less.
    pub fn share_out(whole: u64, config: &NodeConfig) -> Memory {
        let (set, shares) = parts(config);
        let share = match config.memory_mib {
            Some(_) => {
                ((whole << 20) / TOTAL_SHARES).min((whole.saturating_sub(set) << 20) / shares)
            }
            // Who sets no whole sets it by its parts.
            None => (whole << 20) / TOTAL_SHARES,
        };
        let shares = |number: u64| to_usize(share * number);
        let or_set =
            |set: Option<u64>, number| set.map_or(shares(number), |mib| to_usize(mib << 20));
        Memory {
            block_cache: or_set(config.block_cache_mib, BLOCK_CACHE_SHARES),
            kv_memtable: or_set(config.write_buffer_mib, KV_MEMTABLE_SHARES)
                .min(to_usize(MAX_KV_MEMTABLE_MIB << 20)),
            log_memtable: shares(LOG_MEMTABLE_SHARES),
            responses: or_set(config.unread_answers_mib, RESPONSES_SHARES),
            large_requests: shares(LARGE_REQUESTS_SHARES),
            writes: shares(WRITES_SHARES),
            messages: shares(MESSAGES_SHARES),
            log_backlog: shares(LOG_BACKLOG_SHARES),
            apply_backlog: shares(APPLY_BACKLOG_SHARES),
            log_cache: shares(LOG_CACHE_SHARES),
        }
    }
}

/// What one apply worker caches of deduplication tables.
pub(super) fn dedup_cache(whole_mib: u64, apply_workers: u64) -> usize {
    to_usize((whole_mib << 20) / DEDUP_CACHE_FRACTION / apply_workers)
        .clamp(MIN_DEDUP_CACHE_BYTES, MAX_DEDUP_CACHE_BYTES)
}

/// Sets the whole to `budget` MiB, of which the parts have their shares of `working` MiB, and the block
/// cache has the remainder too. Parts that are set change the whole, and no other part.
pub(super) fn with_budget(mut config: NodeConfig, budget: u64, working: u64) -> NodeConfig {
    let share = working / TOTAL_SHARES;
    // An entry is truncated only behind a flush of the KV engine. With larger memtables than the log's,
    // that would come too late for most, and they would be written to the log's files too.
    let standard = Effective::from(&NodeConfig::default()).write_buffer_mib;
    let largest = (Effective::from(&config).log_mib / LOG_MEMTABLES_PER_QUOTA).max(standard);
    let kv_memtable = (share * KV_MEMTABLE_SHARES).min(largest);
    config.write_buffer_mib.get_or_insert(kv_memtable);
    let others = share * (RESPONSES_SHARES + OTHER_SHARES + UNBUDGETED_SHARES);
    config.block_cache_mib.get_or_insert(budget - MAX_KV_MEMTABLES * kv_memtable - others);
    let (set, shares) = parts(&config.clamped());
    config.memory_mib = Some((set + share * shares).max(share * TOTAL_SHARES));
    config
}

/// The MiB of the parts that are set, and the shares of all others.
fn parts(config: &NodeConfig) -> (u64, u64) {
    let parts = [
        (config.block_cache_mib, 1, BLOCK_CACHE_SHARES),
        (config.write_buffer_mib, MAX_KV_MEMTABLES, KV_MEMTABLE_SHARES),
        (config.unread_answers_mib, 1, RESPONSES_SHARES),
    ];
    parts.into_iter().fold(
        (0, OTHER_SHARES + UNBUDGETED_SHARES),
        |(set, shares), (mib, times, share)| match mib {
            Some(mib) => (set + mib * times, shares),
            None => (set, shares + share * times),
        },
    )
}

/// Checks that what is set for single parts leaves the others what they have of the least whole.
pub(super) fn check(whole: u64, config: &NodeConfig) -> Result<(), SettingError> {
    let (set, shares) = parts(config);
    let least = set + MIN_TOTAL_MIB / TOTAL_SHARES * shares;
    if whole < least { Err(SettingError::TooLittleMemory { whole, least }) } else { Ok(()) }
}
