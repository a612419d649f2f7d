//! The log fetcher: it reads entries back from the disk, for a follower or a state machine that
//! lags.
//!
//! The disk may take its time. So no worker waits for it, which keeps leases, and no apply worker,
//! which has clients waiting.

use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, bounded};
use esker_engine::LogEngine;
use esker_model::RegionId;

use crate::config::MAX_FETCHED_BATCHES;
use crate::log::reader::Fetch;
use crate::message::Event;
use crate::worker::routing::WorkerRouting;
use crate::worker::wakeup::WorkerSender;

/// Entries that the group of a region wants to have again.
#[derive(Debug)]
pub struct FetchTask {
    pub region: RegionId,
    pub generation: u64,
    pub fetch: Fetch,
}

/// See the module.
pub struct Fetcher {
    log: LogEngine,
    routing: Arc<WorkerRouting>,
    events: Vec<WorkerSender<Event>>,
    asked: Receiver<FetchTask>,
    /// One for each response more that may wait for its worker.
    free: Receiver<()>,
    freed: Sender<()>,
}

/// The place of a response that waits for its worker, given back when this is dropped.
#[derive(Debug)]
pub struct Slot(Sender<()>);

impl Drop for Slot {
    fn drop(&mut self) {
        // There is capacity for all, and without the fetcher nobody needs it.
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

    /// Reads all that is wanted, as far as there is capacity. Returns whether there was anything.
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

    /// What is wanted next. Nothing when nobody is left to want anything.
    pub(crate) fn next(&self) -> Option<FetchTask> {
        self.asked.recv().ok()
    }

    /// Reads entries for a region, and tells its worker. Waits until there is capacity.
    pub(crate) fn read(&self, task: FetchTask) {
        let FetchTask { region, generation, fetch } = task;
        // It has a sender itself.
        let Ok(()) = self.free.recv() else { return };
        let slot = Slot(self.freed.clone());
        let entries = fetch.read(&self.log, region);
        let response = Event::Fetched { region, generation, fetch, entries, slot };
        // A worker that is gone is stopping, and so is this one.
        let _ = self.events[self.routing.of(region)].send(response);
    }
}
