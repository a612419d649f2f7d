//! The threads of one function, and the time limit of its runs.
//!
//! A thread cannot be killed, and a function may never return. So each run has a thread of its own,
//! which nothing joins, and which holds neither the store nor a view. A run that exceeds its time
//! limit fails its request, and its thread gets the lowest priority. Every bound here is for one
//! function, so that a faulty one leaves the others their threads.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

use esker_model::RegionId;
use esker_raftstore::config::RETRY_TIMEOUT;
use esker_raftstore::{RequestError, StoreHandle};
use esker_rpc::limits::RUN_TIME_LIMIT;
use esker_rpc::proto::functionpb::CallResponse;
use esker_rpc::proto::functionpb::failure::Cause;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::timeout;

use super::call::{Call, Control};
use super::{Function, failed};
use crate::StorageError;

/// How long a run gets rows. It is well below the time for which a client waits for a follower.
pub(super) const RUN_SLICE: Duration = Duration::from_millis(100);

/// The most threads of one function, including those that have exceeded the time limit.
const MAX_THREADS: usize = 128;

/// The most runs of one function that wait for their turn. Further ones are refused at once.
const MAX_WAITING_RUNS: usize = 1 << 10;

/// The stack of a run, as large as that of a main thread. An overflow would abort the process.
const STACK_BYTES: usize = 8 << 20;

type Outcome = Result<CallResponse, StorageError>;

pub(super) struct Threads {
    /// A run holds a turn during its time slice, so that slow runs do not block the others.
    turns: Arc<Semaphore>,
    waiting: Semaphore,
    /// A thread holds a permit until it ends.
    threads: Arc<Semaphore>,
    /// The threads that have exceeded the time limit. Some may have ended since.
    overdue: Mutex<Vec<JoinHandle<()>>>,
}

/// A run on its thread.
struct Running {
    thread: JoinHandle<()>,
    priority: Arc<OnceLock<Priority>>,
    control: Arc<Control>,
    outcome: oneshot::Receiver<Outcome>,
}

fn busy(reason: String) -> StorageError {
    RequestError::ServerIsBusy { reason }.into()
}

impl Threads {
    /// Gives a function as many turns as long reads have threads, for first and later time slices together.
    pub fn new(read_threads: usize) -> Arc<Self> {
        Arc::new(Threads {
            turns: Arc::new(Semaphore::new(2 * read_threads)),
            waiting: Semaphore::new(MAX_WAITING_RUNS),
            threads: Arc::new(Semaphore::new(MAX_THREADS)),
            overdue: Mutex::default(),
        })
    }

    /// Runs the function, and waits until it returns, exceeds its time limit, or the store stops.
    pub async fn run(
        self: &Arc<Self>,
        store: &StoreHandle,
        region: RegionId,
        name: &str,
        function: Function,
        call: Call,
    ) -> Outcome {
        let too_many = || busy(format!("too many calls of the function {name} are in flight"));
        let turn = self.wait_for_turn().await.ok_or_else(too_many)?;
        let Ok(permit) = Arc::clone(&self.threads).try_acquire_owned() else {
            let stuck = self.overdue.lock().iter().filter(|it| !it.is_finished()).count();
            return (stuck >= MAX_THREADS)
                .then(|| failed(Cause::Stuck, String::new()))
                .ok_or_else(too_many);
        };
        let running = spawn(function, call, permit)
            .map_err(|error| busy(format!("the system refuses a thread: {error}")))?;
        // The watch is a task, because it must outlive a request that its client abandons.
        let mut watch = tokio::spawn(Arc::clone(self).watch(name.to_owned(), running, turn));
        let stopped = || RequestError::Stopped { store: store.store_id(), region }.into();
        while !store.is_stopped() {
            if let Ok(ended) = timeout(RUN_SLICE, &mut watch).await {
                return ended.unwrap_or_else(|_| Err(stopped()));
            }
        }
        Err(stopped())
    }

    async fn wait_for_turn(&self) -> Option<OwnedSemaphorePermit> {
        let _waiting = self.waiting.try_acquire().ok()?;
        timeout(RETRY_TIMEOUT, Arc::clone(&self.turns).acquire_owned()).await.ok()?.ok()
    }

    /// Waits for a run's outcome, and enforces its time slice and its time limit. Time is counted in
    /// slices, so that neither a pause of the process nor a slow disk is blamed on the function.
    async fn watch(
        self: Arc<Self>,
        name: String,
        mut running: Running,
        turn: OwnedSemaphorePermit,
    ) -> Outcome {
        let (mut turn, mut spent) = (Some(turn), Duration::ZERO);
        while spent < RUN_TIME_LIMIT {
            if let Ok(outcome) = timeout(RUN_SLICE, &mut running.outcome).await {
                // The thread sends nothing if the destructor of a panic's payload panics too.
                return outcome.unwrap_or_else(|_| Ok(failed(Cause::Panic, "no message".into())));
            }
            running.control.must_pause.store(true, Relaxed);
            if !running.control.is_reading() {
                drop(turn.take());
                spent += RUN_SLICE;
            }
        }
        tracing::warn!("the function {name} has not returned within {RUN_TIME_LIMIT:?}");
        if let Some(priority) = running.priority.get().filter(|_| !running.thread.is_finished()) {
            priority.lower();
        }
        running.control.is_overdue.store(true, Relaxed);
        let mut overdue = self.overdue.lock();
        overdue.retain(|thread| !thread.is_finished());
        overdue.push(running.thread);
        Ok(failed(Cause::TimeLimit, String::new()))
    }
}

fn spawn(function: Function, call: Call, permit: OwnedSemaphorePermit) -> std::io::Result<Running> {
    let (control, priority) = (call.control(), Arc::new(OnceLock::new()));
    let ((done, outcome), own_priority) = (oneshot::channel(), Arc::clone(&priority));
    let scope = metrics::Scope::current();
    let builder = std::thread::Builder::new().name("esker-function".into()).stack_size(STACK_BYTES);
    let thread = builder.spawn(move || {
        own_priority.get_or_init(Priority::of_this_thread);
        let outcome = scope.run(|| {
            let threads = metrics::gauge!("esker_function_threads");
            threads.increment(1);
            let outcome = call.run(&function);
            threads.decrement(1);
            outcome
        });
        drop(permit);
        // The watch has given up on a run that exceeded its time limit.
        let _ = done.send(outcome);
    })?;
    Ok(Running { thread, priority, control, outcome })
}

/// The means to change a thread's scheduling priority from another thread. Only Linux has them.
struct Priority {
    #[cfg(target_os = "linux")]
    thread: rustix::thread::Pid,
}

impl Priority {
    fn of_this_thread() -> Self {
        Priority {
            #[cfg(target_os = "linux")]
            thread: rustix::thread::gettid(),
        }
    }

    /// Lets the thread have only the processor time that no other thread wants.
    fn lower(&self) {
        #[cfg(target_os = "linux")]
        {
            const LOWEST: i32 = 19;
            // It fails if the thread has just ended.
            let _ = rustix::process::setpriority_process(Some(self.thread), LOWEST);
        }
    }
}
