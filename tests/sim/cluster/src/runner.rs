//! The runner, which executes many seeds in parallel, each in a process of its own, and collects
//! their reports.
//!
//! Each run needs a process and not just a thread, because tokio's choices depend on how many
//! runtimes the process has created before. A process also keeps a run that hangs or crashes from
//! affecting the others.

use std::collections::BTreeSet;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use crate::journal::{Counts, Violation};
use crate::plan::Plan;
use crate::run::Outcome;

/// How long one run may take in real time: about thirty times as long as the slowest ones take.
const RUN_TIMEOUT: Duration = Duration::from_secs(180);
/// The interval at which a run's process is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The invariant that a run violates if its process crashes or hangs.
const RUN_ENDS: &str = "a run ends";

/// The parts of a seed's plan that shrinking has left out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Omissions {
    /// The faults to leave out, by their indexes in the plan.
    pub faults: BTreeSet<usize>,
    /// The actors to leave out, by their numbers.
    pub actors: BTreeSet<usize>,
}

/// One run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    pub seed: u64,
    pub omissions: Omissions,
    /// See [`Plan::with_observers`].
    pub observers: bool,
    /// See [`Plan::serializable`]. Such a plan chooses its own observers.
    pub serializable: bool,
    /// The name of a deliberate bug to plant.
    pub bug: Option<String>,
}

/// The result that a run's process reports.
#[derive(Clone, Debug, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub struct Report {
    pub seed: u64,
    pub hash: u64,
    pub operations: u64,
    pub converged_ms: u64,
    pub counts: Counts,
    pub violation: Option<(String, String)>,
}

impl Job {
    pub fn of(seed: u64) -> Job {
        Job {
            seed,
            omissions: Omissions::default(),
            observers: false,
            serializable: false,
            bug: None,
        }
    }

    /// A job for this seed, with observers.
    pub fn observed(seed: u64) -> Job {
        Job { observers: true, ..Job::of(seed) }
    }

    /// A job for this seed's plan of serializable transactions.
    pub fn serializable(seed: u64) -> Job {
        Job { serializable: true, ..Job::of(seed) }
    }

    /// Its plan without omissions.
    pub fn whole_plan(&self) -> Plan {
        if self.serializable {
            return Plan::serializable(self.seed);
        }
        let plan = Plan::of(self.seed);
        if self.observers { plan.with_observers() } else { plan }
    }

    /// The plan to run, with the omissions and the bug applied.
    ///
    /// # Errors
    /// When this build does not have the deliberate bug.
    pub fn plan(&self) -> Result<Plan, String> {
        let plan = self.whole_plan().without(&self.omissions.faults, &self.omissions.actors);
        let Some(name) = &self.bug else { return Ok(plan) };
        #[cfg(feature = "mutants")]
        if let Some(bug) = esker_mutants::Bug::named(name) {
            return Ok(Plan { bug: Some(bug), ..plan });
        }
        Err(format!("this build has no deliberate bug {name}"))
    }

    /// The command-line arguments that run this job.
    pub fn arguments(&self) -> Vec<String> {
        let mut arguments = vec!["--seed".to_owned(), self.seed.to_string()];
        let lists = [
            ("--without-faults", &self.omissions.faults),
            ("--without-actors", &self.omissions.actors),
        ];
        for (name, list) in lists {
            if !list.is_empty() {
                let list: Vec<String> = list.iter().map(usize::to_string).collect();
                arguments.extend([name.to_owned(), list.join(",")]);
            }
        }
        if self.observers {
            arguments.push("--observers".to_owned());
        }
        if self.serializable {
            arguments.push("--serializable".to_owned());
        }
        if let Some(bug) = &self.bug {
            arguments.extend(["--bug".to_owned(), bug.clone()]);
        }
        arguments
    }

    /// Runs the job in a new process of `program`, and waits for its report.
    ///
    /// # Errors
    /// When the process cannot be started.
    pub fn run(&self, program: &Path) -> io::Result<Report> {
        let mut child = Command::new(program)
            .args(self.arguments())
            .arg("--report")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
        let read = |pipe: Option<Box<dyn io::Read + Send>>| {
            std::thread::spawn(move || {
                let mut text = Vec::new();
                if let Some(mut pipe) = pipe {
                    let _ = pipe.read_to_end(&mut text);
                }
                String::from_utf8_lossy(&text).into_owned()
            })
        };
        let stdout = read(stdout.map(|pipe| Box::new(pipe) as _));
        let stderr = read(stderr.map(|pipe| Box::new(pipe) as _));
        let began = Instant::now();
        let status = loop {
            if let Some(status) = child.try_wait()? {
                break Some(status);
            }
            if began.elapsed() > RUN_TIMEOUT {
                child.kill()?;
                child.wait()?;
                break None;
            }
            std::thread::sleep(POLL_INTERVAL);
        };
        let stdout = stdout.join().unwrap_or_default();
        let stderr = stderr.join().unwrap_or_default();
        let ended = match status {
            None => format!("it had not ended after {RUN_TIMEOUT:?}"),
            Some(status) => format!("its process ended with {status}\n{stderr}"),
        };
        Ok(serde_json::from_str(&stdout).unwrap_or_else(|_| Report::aborted(self.seed, ended)))
    }
}

impl Report {
    pub fn of(seed: u64, outcome: &Outcome) -> Report {
        let of =
            |Violation { invariant, what }: &Violation| ((*invariant).to_owned(), what.clone());
        Report {
            seed,
            hash: outcome.hash,
            operations: outcome.operations as u64,
            converged_ms: u64::try_from(outcome.converged_after.as_millis()).unwrap_or(u64::MAX),
            counts: outcome.counts.clone(),
            violation: outcome.violation.as_ref().map(of),
        }
    }

    /// The report of a run whose process gave none.
    fn aborted(seed: u64, why: String) -> Report {
        Report { seed, violation: Some((RUN_ENDS.to_owned(), why)), ..Report::default() }
    }
}

/// The totals of many runs.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    pub runs: u64,
    pub operations: u64,
    /// The longest that a cluster took to converge.
    pub longest_convergence_ms: u64,
    pub counts: Counts,
}

/// Runs jobs in parallel.
pub struct Runner {
    /// The simulator's executable.
    pub program: PathBuf,
    pub threads: usize,
    /// Whether to print each violation and continue, instead of stopping at the first.
    pub keep_going: bool,
}

impl Runner {
    /// Creates a runner with one thread for each core.
    pub fn new(program: PathBuf) -> Runner {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        Runner { program, threads, keep_going: false }
    }

    /// Runs the jobs in order, until one violates an invariant. `progress` is called with the
    /// number of finished jobs.
    ///
    /// # Errors
    /// The first report of a violation, or why a process could not be started.
    pub fn run(
        &self,
        jobs: &[Job],
        mut progress: impl FnMut(u64),
    ) -> Result<Summary, Box<(Job, Report)>> {
        let (next, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
        let (sender, reports) = mpsc::channel();
        std::thread::scope(|scope| {
            for _ in 0..self.threads.max(1) {
                let (sender, next, is_over) = (sender.clone(), &next, &is_over);
                scope.spawn(move || {
                    while !is_over.load(Ordering::SeqCst) {
                        let index = next.fetch_add(1, Ordering::SeqCst);
                        let Some(job) = jobs.get(usize::try_from(index).unwrap_or(usize::MAX))
                        else {
                            return;
                        };
                        let report = job
                            .run(&self.program)
                            .unwrap_or_else(|error| Report::aborted(job.seed, error.to_string()));
                        if sender.send((job.clone(), report)).is_err() {
                            return;
                        }
                    }
                });
            }
            drop(sender);
            let mut summary = Summary::default();
            let mut broken = None;
            for (job, report) in reports {
                summary.runs += 1;
                summary.operations += report.operations;
                summary.longest_convergence_ms =
                    summary.longest_convergence_ms.max(report.converged_ms);
                for (what, count) in &report.counts {
                    *summary.counts.entry(what.clone()).or_default() += count;
                }
                progress(summary.runs);
                let Some((invariant, what)) = &report.violation else { continue };
                if self.keep_going {
                    let first = what.lines().next().unwrap_or_default();
                    println!("seed {} violated an invariant: {invariant}: {first}", job.seed);
                }
                is_over.store(!self.keep_going, Ordering::SeqCst);
                broken.get_or_insert(Box::new((job, report)));
            }
            broken.map_or(Ok(summary), Err)
        })
    }
}
