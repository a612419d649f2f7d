//! Prometheus' text format, and the samples that are read from present state for one scrape.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};

use crate::distribution::quantile_of_bins;
use crate::{BUCKET_BOUNDS, CATALOG, Distribution, Kind};

const QUANTILES: [f64; 7] = [0.0, 0.5, 0.9, 0.95, 0.99, 0.999, 1.0];

/// The values of the sampled metrics at one moment. What is not added is not exported, so no series
/// outlives its subject.
#[derive(Debug, Default)]
pub struct Samples(BTreeMap<&'static str, Vec<(String, f64)>>);

impl Samples {
    /// Adds a series of a metric that the [`CATALOG`] declares as sampled.
    pub fn add(&mut self, name: &'static str, labels: &[(&str, &str)], value: f64) {
        debug_assert!(CATALOG.iter().any(|it| it.name == name && it.is_sampled), "{name}");
        self.0.entry(name).or_default().push((self::labels(labels), value));
    }

    /// Adds a metric without labels.
    pub fn set(&mut self, name: &'static str, value: f64) {
        self.add(name, &[], value);
    }

    /// Adds all series of `other`.
    pub fn merge(&mut self, other: Samples) {
        for (name, series) in other.0 {
            self.0.entry(name).or_default().extend(series);
        }
    }
}

/// Formats labels as they stand between braces.
pub(crate) fn labels(labels: &[(&str, &str)]) -> String {
    let pair = |(label, value): &(&str, &str)| {
        let value = value.replace('\\', r"\\").replace('"', r#"\""#).replace('\n', r"\n");
        format!("{label}=\"{value}\"")
    };
    labels.iter().map(pair).collect::<Vec<_>>().join(",")
}

/// Writes one metric after another.
#[derive(Default)]
pub(crate) struct Writer {
    text: String,
    name: &'static str,
}

impl Writer {
    /// Begins the metric to which the next series belong.
    pub fn family(&mut self, name: &'static str, kind: Kind, help: &str) {
        self.name = name;
        let _ = writeln!(self.text, "# HELP {name} {help}\n# TYPE {name} {}", kind.name());
    }

    fn line(&mut self, suffix: &str, labels: [&str; 2], value: impl Display) {
        let (name, text) = (self.name, &mut self.text);
        let _ = match labels {
            ["", ""] => writeln!(text, "{name}{suffix} {value}"),
            ["", labels] | [labels, ""] => writeln!(text, "{name}{suffix}{{{labels}}} {value}"),
            [first, last] => writeln!(text, "{name}{suffix}{{{first},{last}}} {value}"),
        };
    }

    pub fn value(&mut self, labels: &str, value: impl Display) {
        self.line("", [labels, ""], value);
    }

    pub fn samples(&mut self, samples: &Samples) {
        for (labels, value) in samples.0.get(self.name).into_iter().flatten() {
            self.value(labels, value);
        }
    }

    pub fn histogram(&mut self, labels: &str, all: &Distribution) {
        let mut below = 0_u64;
        for (count, bound) in all.counts.iter().zip(BUCKET_BOUNDS) {
            below += count;
            self.line("_bucket", [labels, &format!("le=\"{bound}\"")], below);
        }
        self.line("_bucket", [labels, "le=\"+Inf\""], all.count());
        self.totals(labels, all);
    }

    pub fn summary(&mut self, labels: &str, all: &Distribution, recent_bins: &[u64]) {
        for quantile in QUANTILES {
            let value = quantile_of_bins(recent_bins, quantile);
            self.line("", [labels, &format!("quantile=\"{quantile}\"")], value);
        }
        self.totals(labels, all);
    }

    fn totals(&mut self, labels: &str, all: &Distribution) {
        self.line("_sum", [labels, ""], all.sum);
        self.line("_count", [labels, ""], all.count());
    }

    pub fn finish(self) -> String {
        self.text
    }
}
