//! The memory budget of a node, and its division among caches, memtables and quotas.
//!
//! An operator sets one number, and every part of the node that is bounded in bytes gets a share of it.
//! Three parts can also be set individually. A few parts have a minimum size, so that the largest request
//! fits; on a small node the other parts shrink to make up for it. The sum never exceeds the budget.

use super::NodeSettings;

const MIB: u64 = 1 << 20;

/// The minimum budget: the lower bound of `memory-mib`.
pub(super) const MIN_TOTAL_MIB: u64 = 512;

/// The budget for which the layers' own defaults were chosen, and the memtable that results from it.
pub(super) const STANDARD_TOTAL_MIB: u64 = 3_584;
const STANDARD_KV_MEMTABLE_MIB: u64 = 64;

/// How much of the minimum budget an individually set part may take.
const MAX_SET_PART_MIB: u64 = MIN_TOTAL_MIB / 8;

/// The largest memtable of the KV engine: the upper bound of `write-buffer-mib`.
const MAX_KV_MEMTABLE_MIB: u64 = 4_096;

/// How many memtables the KV engine and the log engine may each hold at once.
const MAX_KV_MEMTABLES: u64 = 4;
const MAX_LOG_MEMTABLES: u64 = 3;

/// A memtable of the log is at most this fraction of `log-mib`: its WAL takes as much disk space.
pub(super) const LOG_MEMTABLES_PER_QUOTA: u64 = 16;

/// Defines the parts, each as `name: shares, minimum in MiB`.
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
    /// The decoded form of those requests.
    decoded_requests: 3, 24;
    /// Responses that their clients have not read.
    responses: 14, 64;
    /// Writes that have no response yet.
    writes: 8, 0;
    /// Writes that were refused temporarily, and wait for a retry.
    retries: 1, 0;
    /// Commands of transactions that are in flight, and locks that are kept in memory.
    transactions: 2, 0;
    /// Incoming Raft messages that no worker has processed yet.
    messages: 2, 0;
    /// Outgoing Raft messages.
    transport: 4, 0;
    /// Entries that wait to be written to the log.
    log_backlog: 2, 0;
    /// Entries that wait to be applied.
    apply_backlog: 4, 0;
    /// Entries that are cached for lagging followers.
    log_cache: 3, 0;
    /// The deduplication tables of write tags.
    write_tags: 4, 0;
    /// Watches and the changes that wait for them.
    watches: 4, 36;
    /// The requests, responses, watches and caches of etcd's API.
    etcd: 24, 0;
    /// Everything that is bounded by count instead of bytes: regions, connections, leases, and placement's state.
    other: 5, 56;
}

impl Memory {
    /// Divides `whole` MiB among the parts. A part that `settings` sets gets exactly that size. If this
    /// exceeds its share, a binary search finds the largest share that the other parts can have.
    pub fn share_out(whole: u64, settings: &NodeSettings) -> Memory {
        let with_share = |share| Memory::of_share(share).with_set_parts(settings);
        let (mut fits, mut too_large) = (0, whole * MIB / TOTAL_SHARES);
        // Without `memory-mib` there is no total to keep to.
        if settings.memory_mib.is_none() || with_share(too_large).total() <= whole * MIB {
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

    fn with_set_parts(self, settings: &NodeSettings) -> Memory {
        let or_share = |set: Option<u64>, share| set.map_or(share, |mib| to_usize(mib * MIB));
        let kv_memtables = settings.write_buffer_mib.map(|mib| mib * MAX_KV_MEMTABLES);
        Memory {
            block_cache: or_share(settings.block_cache_mib, self.block_cache),
            kv_memtables: or_share(kv_memtables, self.kv_memtables)
                .min(to_usize(MAX_KV_MEMTABLE_MIB * MAX_KV_MEMTABLES * MIB)),
            responses: or_share(settings.response_quota_mib, self.responses),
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

/// Derives the memory settings from a total of `budget` MiB. Every part gets its share of `working` MiB,
/// and the block cache also gets the remainder. A part that is set changes the total, but no other part.
pub(super) fn with_budget(mut settings: NodeSettings, budget: u64, working: u64) -> NodeSettings {
    let of_working = NodeSettings { memory_mib: Some(working), ..NodeSettings::default() };
    let shares = Memory::share_out(working, &of_working);
    let total_mib = |settings: &NodeSettings| shares.with_set_parts(settings).total().div_ceil(MIB);
    // A log entry is truncated only after the KV engine has flushed it. If the KV memtables were larger
    // than the log's, most entries would be flushed to the log's SST files before their truncation.
    let largest = (settings.log_mib / LOG_MEMTABLES_PER_QUOTA).max(STANDARD_KV_MEMTABLE_MIB);
    let kv_memtable = (shares.kv_memtable() as u64 / MIB).min(largest);
    let without_cache = NodeSettings {
        write_buffer_mib: Some(kv_memtable),
        block_cache_mib: Some(0),
        ..of_working
    };
    settings.write_buffer_mib.get_or_insert(kv_memtable);
    settings.block_cache_mib.get_or_insert(budget - total_mib(&without_cache));
    settings.memory_mib = Some(total_mib(&settings).max(working));
    settings
}

/// Checks that the individually set parts leave enough of `whole` MiB for the others.
pub(super) fn check(whole: u64, settings: &NodeSettings) -> Result<(), String> {
    let kv_memtables = settings.write_buffer_mib.map(|mib| mib * MAX_KV_MEMTABLES);
    let set = [settings.block_cache_mib, kv_memtables, settings.response_quota_mib];
    let least =
        set.into_iter().flatten().fold(MIN_TOTAL_MIB, |sum, mib| sum + mib - MAX_SET_PART_MIB);
    if whole < least {
        return Err(format!(
            "memory-mib ({whole}) is too little for the parts of it that are set: the least that works \
             is {least}"
        ));
    }
    Ok(())
}

/// Saturates, which can only happen on a 32-bit machine.
pub(super) fn to_usize(value: u64) -> usize {
    usize::try_from(value).unwrap_or(usize::MAX)
}
