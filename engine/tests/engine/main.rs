//! The engines on real RocksDB, on disk and in memory. These tests are one
//! binary, because each binary that links RocksDB is large.

mod directory;
mod disk_full;
mod durability;
mod families;
mod kv;
mod log;
mod log_flushes;
mod memtables;
mod ranges;
mod sequential;
mod space;
mod sst;
mod stalls;
mod versions;

use std::path::PathBuf;

use esker_engine::{EngineOptions, KvEngine, LogEngine, MemoryEnv};
use tempfile::TempDir;

/// A store's folder on disk or in memory. Closing an engine in it is a crash.
pub struct Fixture {
    pub options: EngineOptions,
    folder: PathBuf,
    _temporary: Option<TempDir>,
}

impl Fixture {
    pub fn on_disk() -> Fixture {
        let temporary = tempfile::tempdir().expect("a temporary folder");
        Fixture {
            options: EngineOptions {
                lose_memtables_on_close: true,
                block_cache_bytes: 8 << 20,
                ..EngineOptions::default()
            },
            folder: temporary.path().to_path_buf(),
            _temporary: Some(temporary),
        }
    }

    pub fn in_memory() -> Fixture {
        Fixture {
            options: EngineOptions::in_memory(MemoryEnv::new()),
            folder: PathBuf::from("/a/store"),
            _temporary: None,
        }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    pub fn kv(&self) -> KvEngine {
        KvEngine::open(&self.path("kv"), &self.options).expect("the key-value engine opens")
    }

    pub fn log(&self) -> LogEngine {
        LogEngine::open(&self.path("log"), &self.options).expect("the log opens")
    }
}

/// Returns incompressible bytes.
pub fn noise(bytes: usize) -> Vec<u8> {
    let mut state = 1_u64;
    let mut next = || {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 56) as u8
    };
    (0..bytes).map(|_| next()).collect()
}

/// Runs a test in both environments.
pub fn on_disk_and_in_memory(test: impl Fn(&Fixture)) {
    test(&Fixture::on_disk());
    test(&Fixture::in_memory());
}
