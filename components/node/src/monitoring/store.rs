//! The samples of a node's store: its regions, its disk, its engines and its oldest lock.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use esker_model::Timestamp;
use esker_raftstore::StoreHandle;
use esker_storage::Storage;
use metrics::Samples;

use crate::store::http::disk_space;

/// The pause after a search for the oldest lock, as a multiple of the search's duration. It limits
/// searches to 0.5 % of one core, however often the node is scraped.
const LOCK_SEARCH_PAUSE_FACTOR: u32 = 200;
const MAX_LOCK_SEARCH_PAUSE: Duration = Duration::from_secs(60);

/// The replicas on a store.
#[derive(Default)]
pub(crate) struct RegionCounts {
    pub replicas: usize,
    pub leaders: usize,
    pub without_leader: usize,
}

impl RegionCounts {
    pub fn of(store: &StoreHandle) -> RegionCounts {
        let mut counts = RegionCounts::default();
        store.delegates().for_each(|region| {
            counts.replicas += 1;
            counts.leaders += usize::from(region.leads());
            counts.without_leader += usize::from(region.leader().is_none());
        });
        counts
    }

    pub fn sample(&self, samples: &mut Samples) {
        // This is TiKV's metric name. Rolling updates watch it to wait until the leaders have moved
        // away.
        samples.add("tikv_raftstore_region_count", &[("type", "region")], self.replicas as f64);
        samples.add("tikv_raftstore_region_count", &[("type", "leader")], self.leaders as f64);
        samples.set("esker_regions_without_leader", self.without_leader as f64);
    }
}

/// Takes the samples that may block.
pub(super) struct DiskSampler {
    directory: PathBuf,
    oldest_lock: Option<Timestamp>,
    next_lock_search: Instant,
}

impl DiskSampler {
    pub fn new(directory: PathBuf) -> DiskSampler {
        DiskSampler { directory, oldest_lock: None, next_lock_search: Instant::now() }
    }

    /// Takes the samples. It omits any that cannot be read, because the store reports its own
    /// failures.
    pub fn sample(&mut self, storage: Option<&Storage>, samples: &mut Samples) {
        // The store's folder may be a file system of its own.
        let folder = if storage.is_some() { crate::node::STORE_FOLDER } else { "" };
        let space = disk_space(&self.directory.join(folder));
        if space.total > 0 {
            samples.set("esker_disk_capacity_bytes", space.total as f64);
            samples.set("esker_disk_available_bytes", space.available as f64);
        }
        if let Some(storage) = storage {
            sample_engines(storage.store(), samples);
            self.sample_oldest_lock(storage, samples);
        }
    }

    fn sample_oldest_lock(&mut self, storage: &Storage, samples: &mut Samples) {
        let began = Instant::now();
        if began >= self.next_lock_search {
            let Ok(locks) = storage.oldest_locks(1) else { return };
            self.oldest_lock = locks.first().map(|lock| lock.start_ts);
            let pause = began.elapsed() * LOCK_SEARCH_PAUSE_FACTOR;
            self.next_lock_search = began + pause.min(MAX_LOCK_SEARCH_PAUSE);
        }
        let now_ms = storage.time_ms().unwrap_or(0);
        let age_ms = self.oldest_lock.map_or(0, |start| now_ms.saturating_sub(start.physical()));
        samples.set("esker_txn_oldest_lock_age_seconds", age_ms as f64 / 1e3);
    }
}

fn sample_engines(store: &StoreHandle, samples: &mut Samples) {
    let (kv, log) = (store.engine().statistics(), store.log_engine().statistics());
    if let Ok(kv) = &kv {
        samples.set("esker_engine_block_cache_bytes", kv.block_cache_bytes as f64);
    }
    for (engine, statistics) in [("kv", kv), ("log", log)] {
        let Ok(statistics) = statistics else { continue };
        let mut add = |name, value| samples.add(name, &[("engine", engine)], value);
        add("esker_engine_memtable_bytes", statistics.memtable_bytes as f64);
        add("esker_engine_sst_bytes", statistics.sst_bytes as f64);
        add("esker_engine_pending_compaction_bytes", statistics.pending_compaction_bytes as f64);
        add("esker_engine_write_stalled", f64::from(statistics.is_stalled));
        add("esker_engine_write_stall_seconds_total", statistics.stalled.as_secs_f64());
    }
}
