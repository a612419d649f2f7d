//! The memory budget of a node, and its division among caches, memtables and quotas.
//!
//! An operator sets one number, and every part of the node that is bounded in bytes has a share of it. Three
//! parts may also be set by themselves. A few need a least size to hold one request of the largest kind, and on a
//! small node the others have less for that. The parts together never exceed the budget.

use super::{Effective, NodeConfig, SettingError, to_usize};

const MIB: u64 = 1 << 20;

/// The least budget that is accepted: the range of `memory-mib` begins there.
pub(super) const MIN_TOTAL_MIB: u64 = 512;

/// What a part that is set by itself may take of the least budget.
const MAX_SET_PART_MIB: u64 = MIN_TOTAL_MIB / 8;

/// The largest memtable of the key-value engine: the range of `write-buffer-mib` ends there.
const MAX_KV_MEMTABLE_MIB: u64 = 4_096;

/// Memtables of the key-value engine and of the log that may be there at once.
const MAX_KV_MEMTABLES: u64 = 4;
const MAX_LOG_MEMTABLES: u64 = 3;

/// A memtable of the log is at most this fraction of `log-mib`: its WAL takes as much of the disk.
pub(super) const LOG_MEMTABLES_PER_QUOTA: u64 = 16;

/// Defines the parts. Each has so many shares, and at least so many MiB.
macro_rules! parts {
    ($($(#[$doc:meta])* $part:ident: $shares:expr, $least_mib:literal;)*) => {
        /// Bytes for each part of a node.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(super) struct Memory {
            $($(#[$doc])* pub $part: usize,)*
        }

        const TOTAL_SHARES: u64 = 0 $(+ $shares)*;

        impl Memory {
            fn of_share(bytes: u64) -> Memory {
                Memory { $($part: to_usize((bytes * $shares).max($least_mib * MIB)),)* }
            }

            /// The bytes of all parts.
            pub fn total(&self) -> u64 {
                0 $(+ self.$part as u64)*
            }
        }
    };
}

parts! {
    block_cache: 8, 0;
    kv_memtables: 2 * MAX_KV_MEMTABLES, 0;
    log_memtables: 4 * MAX_LOG_MEMTABLES, 0;
    /// Requests as they are received, until their responses are sent.
    requests: 4, 64;
    /// What those requests become when they are decoded.
    decoded_requests: 3, 24;
    /// Responses that their clients have not read.
    responses: 14, 64;
    /// Writes that have no response yet.
    writes: 8, 0;
    /// Writes that were refused for the moment, and are held to be tried again.
    retries: 1, 0;
    /// Commands of transactions that are in flight, and locks that are kept in memory.
    transactions: 2, 0;
    /// Messages of other stores that no worker has taken.
    messages: 2, 0;
    /// Messages that wait for other stores.
    transport: 4, 0;
    /// Entries that wait for the log's disk.
    log_backlog: 2, 0;
    /// Entries that wait to be applied.
    apply_backlog: 4, 0;
    /// Entries that stay for followers that lag.
    log_cache: 3, 0;
    /// The deduplication tables of write tags.
    write_tags: 4, 0;
    /// Watches and the changes that wait for them.
    watches: 4, 36;
    /// The requests, responses, watches and caches of etcd's API.
    etcd: 24, 0;
    /// What is bounded in number and not in bytes: regions, connections, leases, and placement's state.
    other: 5, 56;
}

impl Memory {
    /// Shares out `whole` MiB. What `config` sets for single parts, they have, and where that is more
    /// than their shares, the others have less.
    pub fn share_out(whole: u64, config: &NodeConfig) -> Memory {
        let with_share = |share| Memory::of_share(share).with_set_parts(config);
        let (mut fits, mut too_large) = (0, whole * MIB / TOTAL_SHARES);
        // Without `memory-mib` there is no total to keep to.
        if config.memory_mib.is_none() || with_share(too_large).total() <= whole * MIB {
            return with_share(too_large);
        }
        while too_large - fits > 1 {
            let share = fits.midpoint(too_large);
            if with_share(share).total() <= whole * MIB {
                fits = share;
            } else {
                too_large = share;
            }
        }
        with_share(fits)
    }

    fn with_set_parts(self, config: &NodeConfig) -> Memory {
        let or_share = |set: Option<u64>, share| set.map_or(share, |mib| to_usize(mib * MIB));
        let kv_memtables = config.write_buffer_mib.map(|mib| mib * MAX_KV_MEMTABLES);
        Memory {
            block_cache: or_share(config.block_cache_mib, self.block_cache),
            kv_memtables: or_share(kv_memtables, self.kv_memtables)
                .min(to_usize(MAX_KV_MEMTABLE_MIB * MAX_KV_MEMTABLES * MIB)),
            responses: or_share(config.unread_answers_mib, self.responses),
            ..self
        }
    }

    pub fn kv_memtable(&self) -> usize {
        self.kv_memtables / to_usize(MAX_KV_MEMTABLES)
    }

    pub fn log_memtable(&self) -> usize {
        self.log_memtables / to_usize(MAX_LOG_MEMTABLES)
    }
}

/// Sets the whole to `budget` MiB, of which the parts have their shares of `working` MiB, and the block
/// cache has the remainder too. Parts that are set change the whole, and no other part.
pub(super) fn with_budget(mut config: NodeConfig, budget: u64, working: u64) -> NodeConfig {
    let of_working = NodeConfig { memory_mib: Some(working), ..NodeConfig::default() };
    let shares = Memory::share_out(working, &of_working);
    let total_mib = |config: &NodeConfig| shares.with_set_parts(config).total().div_ceil(MIB);
    // An entry is truncated only behind a flush of the KV engine. With larger memtables than the log's,
    // that would come too late for most, and they would be written to the log's files too.
    let standard = Effective::from(&NodeConfig::default()).write_buffer_mib;
    let largest = (Effective::from(&config).log_mib / LOG_MEMTABLES_PER_QUOTA).max(standard);
    let kv_memtable = (shares.kv_memtable() as u64 / MIB).min(largest);
    let without_cache =
        NodeConfig { write_buffer_mib: Some(kv_memtable), block_cache_mib: Some(0), ..of_working };
    config.write_buffer_mib.get_or_insert(kv_memtable);
    config.block_cache_mib.get_or_insert(budget - total_mib(&without_cache));
    config.memory_mib = Some(total_mib(&config.clamped()).max(working));
    config
}

/// Checks that what is set for single parts leaves the others enough.
pub(super) fn check(whole: u64, config: &NodeConfig) -> Result<(), SettingError> {
    let kv_memtables = config.write_buffer_mib.map(|mib| mib * MAX_KV_MEMTABLES);
    let set = [config.block_cache_mib, kv_memtables, config.unread_answers_mib];
    let least =
        set.into_iter().flatten().fold(MIN_TOTAL_MIB, |sum, mib| sum + mib - MAX_SET_PART_MIB);
    if whole < least { Err(SettingError::TooLittleMemory { whole, least }) } else { Ok(()) }
}
