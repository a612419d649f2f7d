//! The log fetcher: reads entries back from disk, for a follower or a state machine that lags.
//!
//! Disk reads can be slow, so they run here. A worker must not block because it maintains leases,
//! and an apply worker must not because clients wait for it.

use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, bounded};
use esker_engine::LogEngine;
use esker_model::RegionId;

use crate::config::MAX_FETCHED_BATCHES;
use crate::log::reader::Fetch;
use crate::message::Event;
use crate::worker::routing::WorkerRouting;
use crate::worker::wakeup::WorkerSender;

/// A request to read back entries of one region.
#[derive(Debug)]
pub struct FetchTask {
    pub region: RegionId,
    pub generation: u64,
    pub fetch: Fetch,
}

/// Reads the entries that groups request, and sends them to the groups' workers.
pub struct Fetcher {
    log: LogEngine,
    routing: Arc<WorkerRouting>,
    events: Vec<WorkerSender<Event>>,
    asked: Receiver<FetchTask>,
    /// Holds one token for each further result that may be queued for a worker.
    free: Receiver<()>,
    freed: Sender<()>,
}

/// The permit of a result that is queued for its worker. Dropping it returns the permit.
#[derive(Debug)]
pub struct Slot(Sender<()>);

impl Drop for Slot {
    fn drop(&mut self) {
        // The channel has capacity for all permits, so this fails only if the fetcher is gone.
        let _ = self.0.try_send(());
    }
}

impl Fetcher {
    pub(crate) fn new(
        log: LogEngine,
        routing: Arc<WorkerRouting>,
        events: Vec<WorkerSender<Event>>,
        asked: Receiver<FetchTask>,
    ) -> Fetcher {
        let (freed, free) = bounded(MAX_FETCHED_BATCHES);
        (0..MAX_FETCHED_BATCHES).for_each(|_| drop(Slot(freed.clone())));
        Fetcher { log, routing, events, asked, free, freed }
    }

    /// Serves the pending requests while permits are available. Returns whether it served any.
    pub fn turn(&mut self) -> bool {
        let mut any = false;
        while !self.free.is_empty()
            && let Ok(task) = self.asked.try_recv()
        {
            self.read(task);
            any = true;
        }
        any
    }

    /// Blocks until the next request. Returns `None` once all senders are gone.
    pub(crate) fn next(&self) -> Option<FetchTask> {
        self.asked.recv().ok()
    }

    /// Reads entries for a region, and sends them to its worker. Blocks until a permit is free.
    pub(crate) fn read(&self, task: FetchTask) {
        let FetchTask { region, generation, fetch } = task;
        // This cannot fail, because the fetcher holds a sender itself.
        let Ok(()) = self.free.recv() else { return };
        let slot = Slot(self.freed.clone());
        let entries = fetch.read(&self.log, region);
        let response = Event::Fetched { region, generation, fetch, entries, slot };
        // This fails only if the worker has stopped, and then the fetcher is stopping too.
        let _ = self.events[self.routing.of(region)].send(response);
    }
}
