//! The threads of a store. No other module of this crate starts any.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use crossbeam_channel::{RecvTimeoutError, Sender, TryRecvError};
use esker_engine::KvEngine;
use esker_model::Clock;

use crate::config::{LOAD_SAMPLE_INTERVAL, RECLAIM_CHECK_INTERVAL};
use crate::error::StoreError;
use crate::log::flusher::Flusher;
use crate::log::reclaimer::Reclaimer;
use crate::log::writer::LogWriter;
use crate::message::Event;
use crate::router::StoreHandle;
use crate::snapshot::installer::Job;
use crate::store::Store;
use crate::store::poller::{Poller, StreamIngress};
use crate::store::usage::USAGE_CHECK_INTERVAL;
use crate::worker::Worker;
use crate::worker::wakeup::{Wakeup, WorkerSender};

/// A store whose components are running. Dropping it stops them.
pub struct RunningStore {
    handle: StoreHandle,
    events: Vec<WorkerSender<Event>>,
    streams: StreamIngress,
    installs: Sender<Job>,
    threads: Vec<JoinHandle<()>>,
    stopped: Arc<AtomicBool>,
    kv: KvEngine,
}

/// A store's name and handle, by which its threads decide whether to continue.
#[derive(Clone)]
struct Watched {
    name: String,
    handle: StoreHandle,
}

impl Watched {
    /// Whether the store's data is corrupt. It asks the engines, because they know before anything
    /// that they notify.
    fn is_corrupt(&self) -> bool {
        let StoreHandle { kv, log, .. } = &self.handle;
        kv.corruption_latch().found().is_some() || log.corruption_latch().found().is_some()
    }

    /// Unwraps a component's result, or returns `None` if the component must end.
    ///
    /// Two errors end only the component. If the store's data is corrupt, the whole store is being
    /// stopped, and the node stays up to report it. If the store was told to stop while the
    /// component waited for disk space, the pending write had been promised to no one. Any other
    /// error fails the whole node, because a store that could not write, or found an inconsistency,
    /// must make no further promises. All components end after a failure.
    fn must_go_on<T>(&self, outcome: Result<T, StoreError>) -> Option<T> {
        let store = &self.name;
        match outcome {
            Ok(value) => (!self.handle.failure.is_set()).then_some(value),
            Err(error) if self.is_corrupt() => {
                tracing::error!("a part of {store} stops: {error}");
                None
            }
            Err(error) if self.handle.is_stopped() && error.is_no_space() => {
                tracing::warn!("{store} stops while its disk is full: {error}");
                None
            }
            Err(error) => {
                self.handle.failure.set(store, error);
                None
            }
        }
    }
}

impl RunningStore {
    pub(crate) fn start(store: Store) -> Result<Self, StoreError> {
        let Store {
            handle,
            workers,
            mut log_writer,
            appliers,
            installer,
            mut flusher,
            mut reclaimer,
            mut size_scanner,
            mut usage_checker,
            fetcher,
            mut checker,
            shared,
            clock,
        } = store;
        // From now on, a full disk delays writes instead of failing them.
        handle.await_space(true);
        let name = format!("store {}", handle.store_id());
        let watched = Watched { name: name.clone(), handle: handle.clone() };
        let mut threads = Vec::new();
        let mut spawn = |role: String, mut body: Box<dyn FnMut() + Send>| {
            // Linux shows fifteen characters of a thread's name.
            let (store, scope) = (name.clone(), metrics::Scope::current());
            let failure = handle.failure.clone();
            let guarded = move || {
                // Fail the node on a panic. With a component gone, the store would keep leading but
                // serve nothing.
                if let Err(panic) = catch_unwind(AssertUnwindSafe(|| scope.run(&mut body))) {
                    failure.set_panic(store, &*panic);
                }
                // Drop the component only now, because that releases the latches of its undecided
                // writes.
                scope.run(|| drop(body));
            };
            let thread = Builder::new().name(role).spawn(guarded).map_err(StoreError::Thread)?;
            threads.push(thread);
            Ok::<(), StoreError>(())
        };
        let (pollers, streams) = Poller::all(&handle).map_err(StoreError::Thread)?;
        for (number, (mut worker, mut poller)) in workers.into_iter().zip(pollers).enumerate() {
            let (clock, watched) = (clock.clone(), watched.clone());
            spawn(
                format!("region-{number}"),
                Box::new(move || run_worker(&mut worker, &mut poller, &*clock, &watched)),
            )?;
        }
        let (wakeup, writer_watched) = (shared.logs.writer_wakeup().clone(), watched.clone());
        spawn(
            "log-writer".into(),
            Box::new(move || run_log_writer(&mut log_writer, &wakeup, &writer_watched)),
        )?;
        for (number, applier) in appliers.into_iter().enumerate() {
            let (wakeup, watched) =
                (shared.apply.senders()[number].wakeup().clone(), watched.clone());
            spawn(
                format!("apply-{number}"),
                Box::new(move || while watched.must_go_on(applier.wait(&wakeup)) == Some(true) {}),
            )?;
        }
        let stopped = handle.stopped.clone();
        let (install_stopped, install_watched) = (stopped.clone(), watched.clone());
        spawn(
            "install".into(),
            Box::new(move || {
                while !install_stopped.load(Ordering::Acquire)
                    && install_watched.must_go_on(installer.wait()) == Some(true)
                {}
            }),
        )?;
        let (scan_stopped, scan_watched) = (stopped.clone(), watched.clone());
        spawn(
            "size-scan".into(),
            Box::new(move || {
                loop {
                    let region = match size_scanner.asked.recv_timeout(LOAD_SAMPLE_INTERVAL) {
                        Ok(region) => Some(region),
                        Err(RecvTimeoutError::Timeout) => None,
                        Err(RecvTimeoutError::Disconnected) => return,
                    };
                    if scan_stopped.load(Ordering::Acquire) {
                        return;
                    }
                    let scanned = region.map_or(Ok(()), |region| size_scanner.scan_size(&region));
                    if scan_watched.must_go_on(scanned).is_none() {
                        return;
                    }
                    size_scanner.sample_loads();
                }
            }),
        )?;
        let fetch_stopped = stopped.clone();
        spawn(
            "log-reader".into(),
            Box::new(move || {
                while let Some(task) = fetcher.next()
                    && !fetch_stopped.load(Ordering::Acquire)
                {
                    fetcher.read(task);
                }
            }),
        )?;
        let (check_stopped, check_watched) = (stopped.clone(), watched.clone());
        spawn(
            "check".into(),
            Box::new(move || {
                while !check_stopped.load(Ordering::Acquire) && checker.wait() {
                    if check_watched.must_go_on(checker.turn()).is_none() {
                        return;
                    }
                }
            }),
        )?;
        let (reclaim_clock, reclaim_stopped) = (clock.clone(), stopped.clone());
        let reclaim_watched = watched.clone();
        spawn(
            "reclaim".into(),
            Box::new(move || {
                run_reclaimer(&mut reclaimer, &*reclaim_clock, &reclaim_stopped, &reclaim_watched);
            }),
        )?;
        let (usage_stopped, usage_watched) = (stopped.clone(), watched.clone());
        spawn(
            "usage".into(),
            Box::new(move || {
                while !usage_stopped.load(Ordering::Acquire) {
                    match usage_watched.must_go_on(usage_checker.turn()) {
                        Some(true) => {}
                        Some(false) => std::thread::park_timeout(USAGE_CHECK_INTERVAL),
                        None => return,
                    }
                }
            }),
        )?;
        let flush_stopped = stopped.clone();
        spawn(
            "flush".into(),
            Box::new(move || run_flusher(&mut flusher, &*clock, &flush_stopped, &watched)),
        )?;
        let (events, installs) = (shared.events.clone(), shared.snapshots.installs().clone());
        let kv = shared.kv.clone();
        Ok(RunningStore { handle, events, streams, installs, threads, stopped, kv })
    }

    pub fn handle(&self) -> &StoreHandle {
        &self.handle
    }

    /// The handle that takes this store's incoming peer streams.
    pub fn streams(&self) -> &StreamIngress {
        &self.streams
    }

    /// Stops the components one after another, and makes the data durable so that the next start
    /// has nothing to redo. Returns once the directory can be opened again, which means waiting for
    /// requests in flight, because they hold the engines.
    pub fn stop(mut self) {
        /// How long to wait for those requests, and how often to check.
        const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
        const POLL_INTERVAL: Duration = Duration::from_millis(2);
        self.shut_down();
        let store = self.handle.store_id();
        if let Err(error) = self.kv.persist() {
            // The log has everything, so the only effect is a slower next start.
            tracing::warn!("store {store}: final flush: {error}");
        }
        let (kv, log) = (self.kv.clone(), self.handle.log.clone());
        drop(self);
        let began = Instant::now();
        while kv.holders() > 1 || log.holders() > 1 {
            if began.elapsed() > RELEASE_TIMEOUT {
                tracing::warn!("store {store} is stopped, but its data is still being read");
                return;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn shut_down(&mut self) {
        self.stopped.store(true, Ordering::Release);
        self.handle.await_space(false);
        for worker in &self.events {
            let _ = worker.send(Event::Stop);
        }
        // Jobs that the installer has not begun are repeated after the next start. The apply
        // workers end after it, because it could still send them a task.
        let _ = self.installs.send(Job::Stop);
        self.handle.log.cancel_compactions();
        self.kv.cancel_compactions();
        // The workers' exit drops the senders of the other components' queues, and those components
        // end when their queues are empty.
        for thread in self.threads.drain(..) {
            // Wake threads that only sleep on a timer, such as the flusher.
            thread.thread().unpark();
            if thread.join().is_err() {
                tracing::error!("a thread of store {} had panicked", self.handle.store_id());
            }
        }
    }
}

impl Drop for RunningStore {
    fn drop(&mut self) {
        self.shut_down();
    }
}

fn run_worker(worker: &mut Worker, poller: &mut Poller, clock: &dyn Clock, watched: &Watched) {
    loop {
        let Some(is_busy) = watched.must_go_on(worker.turn(clock)) else { return };
        if worker.is_stopping() {
            return;
        }
        let timeout = if is_busy {
            Some(Duration::ZERO)
        } else {
            worker.next_deadline().map(|deadline| deadline - clock.now())
        };
        poller.wait(timeout).expect("a worker can wait on its own poller");
    }
}

fn run_log_writer(writer: &mut LogWriter, wakeup: &Wakeup, watched: &Watched) {
    loop {
        match writer.tasks.try_recv() {
            Ok(first) => {
                if watched.must_go_on(writer.write_with(first)).is_none() {
                    return;
                }
            }
            Err(TryRecvError::Empty) => wakeup.park(),
            Err(TryRecvError::Disconnected) => return,
        }
    }
}

fn run_reclaimer(
    reclaimer: &mut Reclaimer,
    clock: &dyn Clock,
    stopped: &AtomicBool,
    watched: &Watched,
) {
    while !stopped.load(Ordering::Acquire) {
        if watched.must_go_on(reclaimer.turn(clock.now())).is_none() {
            return;
        }
        std::thread::park_timeout(RECLAIM_CHECK_INTERVAL);
    }
}

fn run_flusher(flusher: &mut Flusher, clock: &dyn Clock, stopped: &AtomicBool, watched: &Watched) {
    while !stopped.load(Ordering::Acquire) {
        if watched.must_go_on(flusher.turn(clock.now())).is_none() {
            return;
        }
        std::thread::park_timeout(flusher.interval());
    }
}
