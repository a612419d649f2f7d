//! A store that runs on a machine: its parts, which get their turns here, and what holds them up.

use std::sync::atomic::{AtomicU64, Ordering};

use esker_engine::{DataDir, LogEngine};
use esker_model::{Clock, RegionId, StoreId};
use esker_raftstore::{SnapshotReceiver, Store, StoreError};
use rand::{RngExt as _, seq::SliceRandom as _};
use rand_chacha::ChaCha8Rng;
use tokio::time::Instant;

use crate::clock::MachineClock;

/// What holds up the parts of a store, and until when.
#[derive(Clone, Copy)]
pub struct Stalls {
    pub disk: Instant,
    pub apply: Instant,
    pub workers: Instant,
    /// More requests come than the store can admit.
    pub flood: Instant,
}

impl Stalls {
    /// Nothing is held up from now on.
    pub fn none() -> Stalls {
        let now = Instant::now();
        Stalls { disk: now, apply: now, workers: now, flood: now }
    }
}

pub struct On {
    pub id: StoreId,
    pub store: Store,
    pub log: LogEngine,
    pub data: DataDir,
    /// Snapshots that came in.
    received: AtomicU64,
}

impl On {
    pub(super) fn new(id: StoreId, store: Store, log: LogEngine, data: DataDir) -> On {
        On { id, store, log, data, received: AtomicU64::new(0) }
    }

    pub(super) fn receive_snapshot(
        &self,
        sender: StoreId,
        message: &esker_rpc::proto::esker::RaftMessage,
        source: &mut esker_raftstore::RegionSnapshotSource,
    ) -> Option<()> {
        let handle = &self.store.handle;
        // Unique, as in a node: the same snapshot may come twice.
        let number = self.received.fetch_add(1, Ordering::Relaxed);
        let stem = format!("{}-from-{sender}-{number}", message.region_id);
        let mut receiver: SnapshotReceiver =
            handle.receive_snapshot(sender, message, &self.data.snap(), stem).ok()?;
        while let Some(block) = source.next_block().ok()? {
            receiver.block(block.cf, block.pairs).ok()?;
        }
        let files = receiver.finish().ok()?;
        handle.snapshot_received(message.clone(), files.clone()).map_err(|_| files.discard()).ok()
    }

    /// A turn of every part that is not held up, in any order; some have two, some none.
    pub(super) fn turn(
        &mut self,
        clock: &MachineClock,
        stalls: &Stalls,
        rng: &mut ChaCha8Rng,
    ) -> Result<(), StoreError> {
        let now = Instant::now();
        let Store {
            workers,
            log_writer,
            appliers,
            installer,
            flusher,
            size_scanner,
            fetcher,
            checker,
            ..
        } = &mut self.store;
        let mut turns: Vec<usize> = (0..2 * (workers.len() + appliers.len() + 2)).collect();
        turns.shuffle(rng);
        let parts = turns.len() / 2;
        for turn in turns {
            if rng.random_range(0..100) < 15 {
                continue;
            }
            match turn % parts {
                0 if now >= stalls.disk => {
                    log_writer.turn()?;
                }
                1 if now >= stalls.disk => {
                    flusher.turn(Clock::now(clock))?;
                }
                0 | 1 => {}
                part if part < 2 + workers.len() => {
                    if now >= stalls.workers {
                        workers[part - 2].turn_if_due(clock)?;
                    }
                }
                part => {
                    if now >= stalls.apply {
                        appliers[part - 2 - workers.len()].turn()?;
                    }
                }
            }
        }
        size_scanner.turn()?;
        checker.turn()?;
        if now >= stalls.disk {
            fetcher.turn();
            installer.turn()?;
        }
        if now < stalls.flood {
            self.flood();
        }
        Ok(())
    }

    /// Leaves no worker capacity for a further request.
    fn flood(&self) {
        let handle = &self.store.handle;
        for worker in 0..self.store.workers.len() {
            // Any that the worker has, or would have.
            let region = (0..).map(RegionId).find(|region| handle.worker_of(*region) == worker);
            while region.is_some_and(|region| handle.status(region).start().is_ok()) {}
        }
    }
}
