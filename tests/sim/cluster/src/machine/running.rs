//! A running store on a machine. The simulator runs its parts one turn at a time, unless they are
//! stalled.

use std::sync::atomic::{AtomicU64, Ordering};

use esker_engine::{DataDir, LogEngine};
use esker_model::{Clock, RegionId, StoreId};
use esker_raftstore::{SnapshotReceiver, Store, StoreError};
use rand::{RngExt as _, seq::SliceRandom as _};
use rand_chacha::ChaCha8Rng;
use tokio::time::Instant;

use crate::clock::MachineClock;

/// The time until which each part of a store is stalled.
#[derive(Clone, Copy)]
pub struct Stalls {
    pub disk: Instant,
    pub apply: Instant,
    pub workers: Instant,
    /// Until this time, the store gets more requests than it can admit.
    pub flood: Instant,
}

impl Stalls {
    /// No part is stalled.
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
    /// The number of snapshots received so far.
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
        // The file name must be unique, as in a node, because the same snapshot may arrive twice.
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

    /// Gives each part that is not stalled up to two turns, in random order.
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

    /// Fills every worker's request queue.
    fn flood(&self) {
        let handle = &self.store.handle;
        for worker in 0..self.store.workers.len() {
            // Any region id that routes to this worker will do, whether or not the region exists.
            let region = (0..).map(RegionId).find(|region| handle.worker_of(*region) == worker);
            while region.is_some_and(|region| handle.status(region).start().is_ok()) {}
        }
    }
}
