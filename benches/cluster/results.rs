//! The samples of all rounds, their medians, and the tables of them in Markdown.

use std::collections::{BTreeMap, BTreeSet};

use comfy_table::{CellAlignment, Table, presets};
use serde_json::{Value, json};

use crate::cases::{Case, System};
use crate::systems::Sample;

/// The number of threads that the table lists for each case.
const BUSIEST_THREADS: usize = 4;

/// One figure of a sample.
pub type Metric = fn(&Sample) -> Option<f64>;

pub const RATE: Metric = |sample| Some(sample.report.per_second);
pub const P50_US: Metric = |sample| Some(sample.report.p50_us as f64);
pub const P99_US: Metric = |sample| Some(sample.report.p99_us as f64);

/// The heading, the figure and the decimals of each column.
const COLUMNS: [(&str, Metric, usize); 9] = [
    ("per second", RATE, 0),
    ("p50 µs", P50_US, 0),
    ("p99 µs", P99_US, 0),
    ("servers µs", |sample| sample.costs.processor_us, 1),
    ("client µs", |sample| sample.costs.client_us, 1),
    ("switches", |sample| sample.costs.switches, 2),
    ("system calls", |sample| sample.costs.system_calls, 2),
    ("page faults", |sample| sample.costs.page_faults, 2),
    ("disk bytes", |sample| sample.costs.disk_bytes, 0),
];

/// The samples of each case, in the order of the rounds.
#[derive(Default)]
pub struct Results(pub BTreeMap<Case, Vec<Sample>>);

/// The median. For an even count it is the mean of the two middle values.
pub fn median(values: impl IntoIterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<_> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    let low = values[values.len().checked_sub(1)? / 2];
    Some(low.midpoint(values[values.len() / 2]))
}

/// Formats a figure with commas between thousands. `None` becomes a dash.
pub fn number(value: Option<f64>, decimals: usize) -> String {
    let Some(value) = value else { return "-".into() };
    let mut text = format!("{value:.decimals$}");
    let mut end = text.find('.').unwrap_or(text.len());
    while end > 3 {
        end -= 3;
        text.insert(end, ',');
    }
    text
}

/// A Markdown table whose first `labels` columns are aligned left, and the others right.
pub fn table(headings: &[&str], labels: usize, rows: &[Vec<String>]) -> String {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN).force_no_tty();
    table.set_header(headings).add_rows(rows);
    for column in table.column_iter_mut().skip(labels) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    format!("{table}\n")
}

impl Results {
    pub fn median(&self, case: Case, metric: Metric) -> Option<f64> {
        median(self.0.get(&case)?.iter().filter_map(metric))
    }

    /// Throughput, latency and the costs of one operation.
    pub fn figures(&self) -> String {
        let row = |case: &Case| {
            let figures =
                COLUMNS.map(|(_, metric, decimals)| number(self.median(*case, metric), decimals));
            [case.load.to_string(), case.system.name().into()].into_iter().chain(figures).collect()
        };
        let headings: Vec<_> =
            ["load", "system"].into_iter().chain(COLUMNS.map(|it| it.0)).collect();
        table(&headings, 2, &self.0.keys().map(row).collect::<Vec<_>>())
    }

    /// Esker's busiest threads. A thread that takes 5 µs of each operation allows 200,000 a second,
    /// unless a larger machine has more threads of its kind.
    pub fn threads(&self) -> String {
        let row = |(case, samples): (&Case, &Vec<Sample>)| {
            let names: BTreeSet<_> =
                samples.iter().flat_map(|it| it.costs.threads_us.keys()).collect();
            let used = |name: &String| {
                let of =
                    |sample: &Sample| sample.costs.threads_us.get(name).copied().unwrap_or(0.0);
                median(samples.iter().map(of)).unwrap_or(0.0)
            };
            let mut threads: Vec<_> = names.into_iter().map(|name| (used(name), name)).collect();
            threads.sort_by(|one, other| other.0.total_cmp(&one.0));
            let rate = self.median(*case, RATE).unwrap_or(0.0);
            let text =
                |(us, name): &(f64, &String)| format!("{name} {us:.1} ({:.0} %)", us * rate / 1e4);
            let busiest: Vec<_> = threads.iter().take(BUSIEST_THREADS).map(text).collect();
            vec![case.load.to_string(), busiest.join(", ")]
        };
        let of_esker = self.0.iter().filter(|(case, _)| case.system == System::Esker);
        let headings = ["load", "busiest threads: µs for one operation (share of a core)"];
        table(&headings, 2, &of_esker.map(row).collect::<Vec<_>>())
    }

    pub fn json(&self) -> Value {
        let case = |(case, samples): (&Case, &Vec<Sample>)| json!({ "system": case.system.name(), "load": case.load.to_string(), "rounds": samples });
        self.0.iter().map(case).collect()
    }
}
