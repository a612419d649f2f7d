//! The simulator's command line, which runs many seeds or replays one.

use std::io::{self, IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use esker_simulator::runner::{Job, Omissions, Report, Runner};
use esker_simulator::{run, shrink};

/// Simulates whole clusters of stores, placement members and clients under faults, in one thread
/// and on one virtual clock. Checks that the clients' histories are linearizable, and that the
/// cluster converges after the faults.
///
/// Each seed is one cluster and one run. If an invariant is violated, the run is shrunk to the faults and
/// actors that cause it, and the exit status is 1.
#[derive(Parser)]
#[command(
    name = "esker-simulator",
    after_help = "Example: a night's work, and one of its seeds again, with its trace\n  \
                  cargo run -p esker-simulator -- --seeds 10000\n  \
                  cargo run -p esker-simulator -- --seed 4711 --trace"
)]
struct Arguments {
    /// How many seeds to run
    #[arg(long, default_value_t = 100, conflicts_with = "seed")]
    seeds: u64,
    /// The first seed
    #[arg(long, default_value_t = 0, conflicts_with = "seed")]
    from: u64,
    /// Replays this seed only
    #[arg(long)]
    seed: Option<u64>,
    /// Prints the trace of the run
    #[arg(long, requires = "seed")]
    trace: bool,
    /// Faults to leave out, by their numbers at the top of the trace
    #[arg(long, value_name = "NUMBERS", value_delimiter = ',', requires = "seed")]
    without_faults: Vec<usize>,
    /// Actors to leave out, by their numbers at the top of the trace
    #[arg(long, value_name = "NUMBERS", value_delimiter = ',', requires = "seed")]
    without_actors: Vec<usize>,
    /// Adds clients that watch and back up all keys, and check their copies
    #[arg(long)]
    observers: bool,
    /// Runs serializable transactions with every operation, instead of the usual clients
    #[arg(long, conflicts_with = "observers")]
    serializable: bool,
    /// How many seeds run at once [default: one for each core]
    #[arg(long)]
    threads: Option<usize>,
    /// Continues after a violation, and lists all seeds that violate an invariant
    #[arg(long, conflicts_with = "seed")]
    all: bool,
    /// Prints the report that the runner parses
    #[arg(long, hide = true)]
    report: bool,
    /// A deliberate bug to plant, in a build with the feature `mutants`
    #[arg(long, hide = true)]
    bug: Option<String>,
}

impl Arguments {
    fn job(&self, seed: u64) -> Job {
        let Arguments { observers, serializable, .. } = *self;
        Job { observers, serializable, bug: self.bug.clone(), ..Job::of(seed) }
    }
}

fn main() -> ExitCode {
    if std::env::var_os("RUST_LOG").is_some() {
        tracing_subscriber::fmt()
            .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
            .with_writer(io::stderr)
            .with_ansi(false)
            .without_time()
            .init();
    }
    let arguments = Arguments::parse();
    let outcome = match arguments.seed {
        Some(seed) => run_one(&arguments, seed),
        None => run_many(&arguments),
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        // The reader of our output has closed the pipe.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run_one(arguments: &Arguments, seed: u64) -> io::Result<bool> {
    let omissions = Omissions {
        faults: arguments.without_faults.iter().copied().collect(),
        actors: arguments.without_actors.iter().copied().collect(),
    };
    let job = Job { omissions, ..arguments.job(seed) };
    let mut out = io::stdout().lock();
    let plan = job.plan().map_err(io::Error::other)?;
    if arguments.trace {
        writeln!(out, "{plan}")?;
    }
    drop(out);
    let outcome = run::run(&plan, arguments.trace);
    let report = Report::of(seed, &outcome);
    let mut out = io::stdout().lock();
    if arguments.report {
        writeln!(out, "{}", serde_json::to_string(&report)?)?;
        return Ok(report.violation.is_none());
    }
    match &report.violation {
        None => writeln!(
            out,
            "seed {seed}: {} operations, converged {} ms after the faults, fingerprint {:016x}",
            report.operations, report.converged_ms, report.hash
        )?,
        Some((invariant, what)) => {
            writeln!(out, "seed {seed} violated an invariant: {invariant}\n{what}")?
        }
    }
    Ok(report.violation.is_none())
}

fn run_many(arguments: &Arguments) -> io::Result<bool> {
    let mut runner = Runner::new(std::env::current_exe()?);
    runner.threads = arguments.threads.unwrap_or(runner.threads);
    runner.keep_going = arguments.all;
    let last = arguments.from.saturating_add(arguments.seeds);
    let jobs: Vec<Job> = (arguments.from..last).map(|seed| arguments.job(seed)).collect();
    let (begin, mut progress) = (Instant::now(), Progress::default());
    let result =
        runner.run(&jobs, |done| progress.show(&format!("{done} of {} seeds", jobs.len())));
    progress.end();
    let (job, report) = match result {
        Err(_) if arguments.all => {
            eprintln!("all {} seeds have run, and those above violated an invariant", jobs.len());
            return Ok(false);
        }
        Ok(summary) => {
            let mut out = io::stdout().lock();
            writeln!(out, "{:<48}{:>12}", "seeds", summary.runs)?;
            writeln!(out, "{:<48}{:>12}", "operations", summary.operations)?;
            let longest_ms = summary.longest_convergence_ms;
            writeln!(out, "{:<48}{:>9} ms", "longest convergence", longest_ms)?;
            for (what, count) in &summary.counts {
                writeln!(out, "{what:<48}{count:>12}")?;
            }
            let seconds = begin.elapsed().as_secs_f64();
            writeln!(out, "{:<48}{seconds:>10.1} s", "real time")?;
            return Ok(true);
        }
        Err(broken) => *broken,
    };
    let invariant = report.violation.as_ref().map_or("", |(invariant, _)| invariant);
    eprintln!("seed {} violated an invariant: {invariant}", job.seed);
    let (job, report) = shrink::shrink(&runner.program, job, report, |attempts| {
        progress.show(&format!("shrinking it, attempt {attempts}"));
    });
    progress.end();
    let mut out = io::stdout().lock();
    if let Some((invariant, what)) = &report.violation {
        writeln!(out, "{invariant}\n{what}\n")?;
    }
    writeln!(out, "{}", job.plan().map_err(io::Error::other)?)?;
    let again = job.arguments().join(" ");
    writeln!(out, "replay it: cargo run -p esker-simulator -- {again} --trace")?;
    Ok(false)
}

/// A progress line. It is updated in place on a terminal, and printed occasionally to a pipe.
#[derive(Default)]
struct Progress {
    shown: Option<Instant>,
}

impl Progress {
    fn show(&mut self, line: &str) {
        let is_terminal = io::stderr().is_terminal();
        let interval = Duration::from_millis(if is_terminal { 200 } else { 30_000 });
        if self.shown.is_some_and(|shown| shown.elapsed() < interval) {
            return;
        }
        self.shown = Some(Instant::now());
        if is_terminal { eprint!("\r\x1b[K{line}") } else { eprintln!("{line}") }
    }

    fn end(&mut self) {
        if io::stderr().is_terminal() {
            eprint!("\r\x1b[K");
        }
    }
}
