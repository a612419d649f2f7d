//! The simulator's command line, which runs scenarios and prints their outcomes.

use std::io::{self, Write as _};
use std::process::ExitCode;

use clap::Parser;
use comfy_table::{CellAlignment, Table, presets};
use esker_placement_simulator::outcome::Balance;
use esker_placement_simulator::{Outcome, Scenario, Size, World};

/// Simulates whole clusters for the placement driver, in virtual time: up to a thousand stores and a
/// million regions. The cluster map and the schedulers are the real ones.
///
/// For each scenario, prints how evenly leaders, data and requests are spread after convergence,
/// how long convergence took, how much data was copied, and how much processor time placement used.
/// The exit status is 1 if a scenario misses a goal.
#[derive(Parser)]
#[command(
    name = "esker-placement-simulator",
    after_help = "Examples: all scenarios, and one of them at full size\n  \
                  cargo run --release -p esker-placement-simulator\n  \
                  cargo run --release -p esker-placement-simulator -- loss --stores 1000 --regions 1000000"
)]
struct Arguments {
    /// The scenarios to run [default: all]
    #[arg(value_name = "SCENARIO", value_parser = scenario)]
    scenarios: Vec<Scenario>,
    /// Lists the scenarios
    #[arg(long)]
    list: bool,
    /// The initial number of stores, at least 6
    #[arg(long, default_value_t = Size::SMALL.stores, value_parser = clap::value_parser!(u64).range(6..=100_000))]
    stores: u64,
    /// The initial number of regions
    #[arg(long, default_value_t = Size::SMALL.regions, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    regions: u64,
    /// The virtual minutes of each scenario [default: the scenario's own]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    minutes: Option<u64>,
    /// The seed of all random choices
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Prints JSON instead of a table
    #[arg(long)]
    json: bool,
}

fn scenario(name: &str) -> Result<Scenario, String> {
    let names: Vec<_> = Scenario::all().iter().map(|scenario| scenario.name).collect();
    Scenario::named(name).ok_or_else(|| format!("it is one of {}", names.join(", ")))
}

fn main() -> ExitCode {
    match run(Arguments::parse()) {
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

/// Returns whether every scenario reached its goals.
fn run(arguments: Arguments) -> io::Result<bool> {
    let mut out = io::stdout().lock();
    let Arguments { stores, regions, seed, .. } = arguments;
    if arguments.list {
        for Scenario { name, about, .. } in Scenario::all() {
            writeln!(out, "{name:<12}{about}")?;
        }
        return Ok(true);
    }
    let chosen = if arguments.scenarios.is_empty() { Scenario::all() } else { arguments.scenarios };
    let (mut outcomes, mut failures) = (Vec::new(), Vec::new());
    for mut scenario in chosen {
        scenario.minutes = arguments.minutes.unwrap_or(scenario.minutes);
        let (name, goals) = (scenario.name, scenario.goals);
        let outcome = World::new(scenario, Size { stores, regions }, seed).run();
        failures.extend(outcome.failures(goals).into_iter().map(|why| format!("{name}: {why}")));
        outcomes.push(outcome);
    }
    if arguments.json {
        serde_json::to_writer_pretty(&mut out, &outcomes)?;
        writeln!(out)?;
    } else {
        writeln!(out, "{}", table(&outcomes))?;
    }
    for failure in &failures {
        eprintln!("{failure}");
    }
    Ok(failures.is_empty())
}

/// Formats the outcomes as a table with one row for each scenario.
fn table(outcomes: &[Outcome]) -> String {
    const GIB: f64 = (1u64 << 30) as f64;
    let headers = [
        "SCENARIO",
        "LEADERS",
        "AFTER",
        "DATA",
        "AFTER",
        "REQUESTS",
        "AFTER",
        "TABLE",
        "AFTER",
        "COPIED",
        "NEEDED",
        "OPERATORS",
        "HEARTBEAT",
        "ROUND",
        "CORE",
    ];
    let spread = |balance: &Balance| format!("{:.2}", balance.converged.most);
    let after = |balance: &Balance| {
        balance.after_seconds.map_or_else(|| "-".to_owned(), |seconds| format!("{seconds} s"))
    };
    let mut table = Table::new();
    table.load_style(presets::NOTHING).force_no_tty();
    table.set_header(headers);
    table.add_rows(outcomes.iter().map(|outcome| {
        let Outcome { leaders, data, load, effort, .. } = outcome;
        vec![
            outcome.scenario.to_owned(),
            spread(leaders),
            after(leaders),
            spread(data),
            after(data),
            spread(load),
            after(load),
            spread(&outcome.table),
            after(&outcome.table),
            format!("{:.1} GiB", outcome.copied_bytes as f64 / GIB),
            format!("{:.1} GiB", outcome.least_copied_bytes as f64 / GIB),
            format!("{:.1}/min", outcome.converged_operators_per_minute),
            format!("{:.1} µs", effort.microseconds_for_each_heartbeat),
            format!("{:.1} ms", effort.longest_round_ms),
            format!("{:.2} %", effort.percent_of_a_core),
        ]
    }));
    for (at, column) in table.column_iter_mut().enumerate() {
        column.set_padding((0, 2));
        let is_first = at == 0;
        column.set_cell_alignment(if is_first {
            CellAlignment::Left
        } else {
            CellAlignment::Right
        });
    }
    table.trim_fmt()
}
