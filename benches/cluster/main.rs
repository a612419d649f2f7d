//! The cluster benchmark, `make bench`: it measures whole clusters of Esker and etcd on this machine,
//! and writes Markdown tables, a plot, and every sample as JSON.
//!
//! Each round runs every load on every system in turn, and every second round in the reverse order.
//! `docs/reference/benchmarks.md` describes the method.

mod cases;
mod driver;
mod meter;
mod options;
mod plot;
mod prefault;
mod regions;
mod results;
mod soak;
mod systems;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use self::cases::{Case, System};
use self::driver::Outcome;
use self::options::{Options, Role};
use self::results::Results;
use self::systems::Deployment;

/// The allocator of the `esker` binary. RocksDB uses it too.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    let options = Options::parse();
    let outcome = match &options.role {
        Some(Role::Drive { job }) => driver::main(job),
        None => benchmark(&options),
    };
    let Err(error) = outcome else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

/// Runs the benchmark. It prints the results so far even if the run fails or is interrupted.
#[tokio::main(flavor = "current_thread")]
async fn benchmark(options: &Options) -> Outcome<()> {
    let folder = tempfile::Builder::new().prefix("esker-bench-").tempdir_in(&options.dir)?;
    let cores = std::thread::available_parallelism()?;
    let programs = [&options.esker, &options.etcd];
    let versions: Vec<_> = programs.into_iter().filter_map(|it| systems::version(it)).collect();
    let mut results = Results::default();
    let mut outcome = interruptible(measure(options, folder.path(), &mut results)).await;
    if !results.0.is_empty() {
        let rounds = results.0.values().map(Vec::len).min().unwrap_or_default();
        println!("{cores} cores; {}; medians of {rounds} rounds", versions.join("; "));
        println!("{} MiB of memory were prefaulted.", options.prefault);
        println!("Costs are those of one operation, on all servers together.\n");
        println!("{}\n{}", results.figures(), results.threads());
    }
    if let Some(svg) = plot::svg(&results)? {
        std::fs::write(&options.svg, svg)?;
        println!("the plot: {}", options.svg.display());
    }
    let mut soak = None;
    if let Some(minutes) = options.soak.filter(|_| outcome.is_ok()) {
        outcome = interruptible(soak::run(minutes, options, folder.path())).await.map(|done| {
            println!("\n{}\n{}\n", done.slowest_windows(), done.summary());
            soak = Some(done);
        });
    }
    let all = json!({
        "cores": cores, "versions": versions, "cases": results.json(), "soak": soak,
        "prefault_mib": options.prefault,
    });
    std::fs::write(&options.json, serde_json::to_string_pretty(&all)?)?;
    println!("as JSON: {}", options.json.display());
    outcome
}

/// Runs `work` until a signal arrives. Dropping the work kills the processes that it started.
async fn interruptible<T>(work: impl Future<Output = Outcome<T>>) -> Outcome<T> {
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        outcome = work => outcome,
        _ = tokio::signal::ctrl_c() => Err("interrupted".into()),
        _ = terminate.recv() => Err("terminated".into()),
    }
}

async fn measure(options: &Options, folder: &Path, results: &mut Results) -> Outcome<()> {
    if options.rounds == 0 {
        return Ok(());
    }
    let mut cases = Case::all(options);
    cases.retain(|case| options.wants(case.system.name(), &case.load.to_string()));
    let mut deployments = BTreeMap::new();
    for system in cases.iter().map(|case| case.system).collect::<BTreeSet<_>>() {
        deployments.extend(Deployment::new(system, options, folder)?.map(|it| (system, it)));
    }
    cases.retain(|case| deployments.contains_key(&case.system));
    if cases.is_empty() {
        return Err("--only and --load leave nothing to measure".into());
    }
    for case in &cases {
        let deployment = deployments.get_mut(&case.system).expect("the others were left out");
        deployment.prepare(case.load.data).await?;
    }
    prefault::around(options.prefault, run_rounds(options, cases, &deployments, results)).await
}

async fn run_rounds(
    options: &Options,
    mut cases: Vec<Case>,
    deployments: &BTreeMap<System, Deployment>,
    results: &mut Results,
) -> Outcome<()> {
    for round in 1..=options.rounds {
        for case in &cases {
            let (name, began) = (format!("{}: {}", case.system.name(), case.load), Instant::now());
            let measured = deployments[&case.system].measure(case.load, case.extent(options)).await;
            let sample = measured.map_err(|error| format!("{name}: {error}"))?;
            let (rate, took) = (sample.report.per_second, began.elapsed());
            eprintln!("round {round} of {}, {name}: {rate:.0}/s, in {took:.1?}", options.rounds);
            results.0.entry(*case).or_default().push(sample);
        }
        cases.reverse();
    }
    Ok(())
}
