//! Converts the node's settings into the options of the layers below it.

use std::time::Duration;

use esker_engine::EngineOptions;
use esker_placement::ScheduleConfig;
use esker_raftstore::config::MAX_DEDUP_CACHE_BYTES;
use esker_raftstore::{LoadLimits, RegionSizes, StoreConfig};
use esker_rpc::server::{DecodeQuota, RequestQuota};
use esker_storage::ReadLimits;
use serde_json::{Map, Value};

use super::memory::{LOG_MEMTABLES_PER_QUOTA, Memory, STANDARD_TOTAL_MIB, to_usize};
use super::{Machine, NodeSettings};
use crate::node::descriptors;

const DEFAULT_SCHEDULE_INTERVAL_MS: u64 = 500;

/// The size of a thread pool, in settings that have not been sized for a machine.
const STANDARD_THREADS: u64 = 2;

fn threads(setting: Option<u64>) -> usize {
    to_usize(setting.unwrap_or(STANDARD_THREADS))
}

impl NodeSettings {
    /// Every setting by name, with the value that a node alone on this machine would use.
    #[doc(hidden)]
    pub fn effective(&self) -> Map<String, Value> {
        let limit = descriptors::current();
        let available = self.max_descriptors.map_or(limit, |most| most.min(limit));
        self.clone().sized_for(Machine::shared_by(1)).resolved(available).values()
    }

    /// These settings with the derived values filled in, for display.
    pub(crate) fn resolved(&self, descriptors: u64) -> NodeSettings {
        let (memory, mib) = (self.memory(), |bytes: usize| Some(bytes as u64 >> 20));
        NodeSettings {
            block_cache_mib: mib(memory.block_cache),
            write_buffer_mib: mib(memory.kv_memtable()),
            response_quota_mib: mib(memory.responses),
            max_descriptors: Some(descriptors),
            schedule_interval_ms: self.schedule_interval_ms.or(Some(DEFAULT_SCHEDULE_INTERVAL_MS)),
            ..self.clone()
        }
    }

    pub(super) fn memory(&self) -> Memory {
        Memory::share_out(self.memory_mib.unwrap_or(STANDARD_TOTAL_MIB), self)
    }

    pub(crate) fn store(&self) -> StoreConfig {
        let memory = self.memory();
        let defaults = StoreConfig::default();
        // A flush that the log forces is not paced, so the memtables must fill up before the log does.
        let kv_memtables = memory.kv_memtables as u64;
        StoreConfig {
            workers: threads(self.workers),
            apply_workers: threads(self.apply_workers),
            election_timeout: Duration::from_millis(self.election_timeout_ms),
            heartbeat_interval: Duration::from_millis(self.heartbeat_interval_ms),
            quiesce_idle_regions: self.quiesce_idle_regions,
            region_sizes: RegionSizes {
                target: self.region_mib << 20,
                max: self.region_max_mib << 20,
            },
            check_round: Duration::from_millis(self.check_round_ms),
            load_limits: LoadLimits {
                requests: self.hot_region_requests,
                percent: self.hot_region_percent,
            },
            log_gc_threshold: self.log_gc_threshold,
            log_gc_max_lag: self.log_gc_max_lag,
            log_bytes: self.log_mib << 20,
            reserve_space: self.reserve_space_mib << 20,
            log_gc_interval: Duration::from_millis(self.log_gc_interval_ms),
            flush_after: Duration::from_millis(self.flush_after_ms),
            flush_log_bytes: defaults.flush_log_bytes.max(kv_memtables),
            dedup_cache_bytes: (memory.write_tags / threads(self.apply_workers))
                .min(MAX_DEDUP_CACHE_BYTES),
            retry_quota: memory.retries,
            send_queue: memory.transport,
            tap_queue: memory.watches / 4,
            write_quota: memory.writes,
            message_quota: memory.messages,
            log_backlog: memory.log_backlog,
            region_log_backlog: memory.log_backlog / 4,
            apply_backlog: memory.apply_backlog / threads(self.apply_workers),
            log_cache: memory.log_cache,
            ..defaults
        }
    }

    pub(crate) fn engine(&self) -> EngineOptions {
        let (memory, log_mib) = (self.memory(), self.log_mib);
        let largest_log_memtable = to_usize((log_mib << 20) / LOG_MEMTABLES_PER_QUOTA);
        EngineOptions {
            block_cache_bytes: memory.block_cache,
            write_buffer_bytes: memory.kv_memtable(),
            log_write_buffer_bytes: memory.log_memtable().min(largest_log_memtable),
            ..EngineOptions::default()
        }
    }

    /// In bytes per second.
    pub(crate) fn snapshot_rate(&self) -> u64 {
        self.snapshot_rate_mib << 20
    }

    pub(crate) fn reads(&self) -> ReadLimits {
        let memory = self.memory();
        ReadLimits {
            threads: threads(self.read_threads),
            response_bytes: memory.responses,
            transaction_bytes: memory.transactions,
            watch_bytes: memory.watches - self.store().tap_queue,
        }
    }

    pub(crate) fn requests(&self) -> RequestQuota {
        let memory = self.memory();
        RequestQuota::new(memory.requests)
            .with_decode_quota(DecodeQuota::new(memory.decoded_requests))
    }

    /// The memory of etcd's API.
    #[cfg(feature = "etcd")]
    pub(crate) fn etcd_bytes(&self) -> usize {
        self.memory().etcd
    }

    pub(crate) fn schedule(&self) -> ScheduleConfig {
        ScheduleConfig {
            merge_below: self.merge_below_mib << 20,
            region_max: self.region_max_mib << 20,
            ..ScheduleConfig::default()
        }
    }

    pub(crate) fn schedule_interval(&self) -> Duration {
        Duration::from_millis(self.schedule_interval_ms.unwrap_or(DEFAULT_SCHEDULE_INTERVAL_MS))
    }
}
