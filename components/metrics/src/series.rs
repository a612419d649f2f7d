//! Series, each a metric with values for its labels, and the handles that record in them.
//!
//! All nodes of a process share one table of series, so a [`Counter`], [`Gauge`] or [`Histogram`] can
//! be a static. Each measurement goes to the current node's recorder and to the global recorder.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use metrics_facade::{IntoF64, Key, Label, Level, Metadata, Recorder};
use parking_lot::RwLock;

use crate::registry::NodeRecorder;
use crate::{CATALOG, Family, Kind, Scope};

/// The maximum number of series in a process. Further ones record nothing. A node starts with about 700.
pub(crate) const MAX_SERIES: usize = 4_096;

static METADATA: Metadata<'static> = Metadata::new("esker", Level::INFO, None);
static TABLE: RwLock<BTreeMap<Key, &'static Series>> = RwLock::new(BTreeMap::new());

pub(crate) fn key(name: &'static str, labels: &[(&str, &str)]) -> Key {
    let label = |&(label, value): &(&str, &str)| Label::new(label.to_owned(), value.to_owned());
    Key::from_parts(name, labels.iter().map(label).collect::<Vec<_>>())
}

/// One recorder's handle for one series.
#[derive(Debug)]
pub(crate) enum Handle {
    Counter(metrics_facade::Counter),
    Gauge(metrics_facade::Gauge),
    Histogram(metrics_facade::Histogram),
}

#[derive(Debug)]
pub(crate) struct Series {
    pub family: &'static Family,
    key: Key,
    /// The position of its handle in every node's recorder. It is less than [`MAX_SERIES`].
    pub index: usize,
    /// Its handle in the program's global recorder, obtained at the first measurement.
    global: OnceLock<Handle>,
}

impl Series {
    /// Returns `None` if the catalog has no such metric of one of these kinds, or the table is full.
    pub fn find(name: &str, kinds: &[Kind], labels: &[(&str, &str)]) -> Option<&'static Series> {
        let family = CATALOG.iter().find(|it| it.name == name && kinds.contains(&it.kind))?;
        let key = key(family.name, labels);
        if let Some(&known) = TABLE.read().get(&key) {
            return Some(known);
        }
        let mut table = TABLE.write();
        let index = table.len();
        if index == MAX_SERIES {
            return table.get(&key).copied();
        }
        let series = Series { family, key: key.clone(), index, global: OnceLock::new() };
        Some(*table.entry(key).or_insert_with(|| Box::leak(Box::new(series))))
    }

    /// Registers the series and its help text with `recorder`.
    pub fn register(&self, recorder: &dyn Recorder) -> Handle {
        let Family { name, help, kind, .. } = *self.family;
        match kind {
            Kind::Counter => {
                recorder.describe_counter(name.into(), None, help.into());
                Handle::Counter(recorder.register_counter(&self.key, &METADATA))
            }
            Kind::Gauge | Kind::Untyped => {
                recorder.describe_gauge(name.into(), None, help.into());
                Handle::Gauge(recorder.register_gauge(&self.key, &METADATA))
            }
            Kind::Histogram | Kind::Summary => {
                recorder.describe_histogram(name.into(), None, help.into());
                Handle::Histogram(recorder.register_histogram(&self.key, &METADATA))
            }
        }
    }
}

/// Applies `change` to the series in the current node's recorder and in the global recorder.
#[inline]
fn update(series: Option<&'static Series>, change: impl Fn(&Handle)) {
    let Some(series) = series else { return };
    // A node exports a sampled metric only from the samples of each scrape.
    if !series.family.is_sampled {
        NodeRecorder::with(Scope::current(), |recorder| change(recorder.handle(series)));
    }
    let register = || metrics_facade::with_recorder(|recorder| series.register(recorder));
    change(series.global.get_or_init(register));
}

/// Makes the current node export a series before its first measurement.
fn declare(series: Option<&'static Series>) {
    let Some(series) = series else { return };
    NodeRecorder::with(Scope::current(), |recorder| {
        recorder.handle(series);
    });
}

/// A number that only grows.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Counter(Option<&'static Series>);

impl Counter {
    /// Looks up the series. The handle records nothing unless the [`CATALOG`] has such a counter.
    pub fn new(name: &str, labels: &[(&str, &str)]) -> Counter {
        Counter(Series::find(name, &[Kind::Counter], labels))
    }

    pub fn increment(&self, amount: u64) {
        update(self.0, |handle| {
            if let Handle::Counter(counter) = handle {
                counter.increment(amount);
            }
        });
    }

    pub(crate) fn declare(&self) {
        declare(self.0);
    }
}

/// A number that goes up and down. An increment and its decrement must run in the same [`Scope`].
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Gauge(Option<&'static Series>);

impl Gauge {
    /// Looks up the series. The handle records nothing unless the [`CATALOG`] has such a gauge.
    pub fn new(name: &str, labels: &[(&str, &str)]) -> Gauge {
        Gauge(Series::find(name, &[Kind::Gauge], labels))
    }

    pub fn increment(&self, amount: impl IntoF64) {
        let amount = amount.into_f64();
        update(self.0, |handle| {
            if let Handle::Gauge(gauge) = handle {
                gauge.increment(amount);
            }
        });
    }

    pub fn decrement(&self, amount: impl IntoF64) {
        self.increment(-amount.into_f64());
    }

    pub fn set(&self, value: impl IntoF64) {
        let value = value.into_f64();
        update(self.0, |handle| {
            if let Handle::Gauge(gauge) = handle {
                gauge.set(value);
            }
        });
    }
}

/// A distribution of measurements. The [`CATALOG`] says whether it is a histogram or a summary.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Histogram(Option<&'static Series>);

impl Histogram {
    /// Looks up the series. The handle records nothing unless the [`CATALOG`] has such a distribution.
    pub fn new(name: &str, labels: &[(&str, &str)]) -> Histogram {
        Histogram(Series::find(name, &[Kind::Histogram, Kind::Summary], labels))
    }

    /// Records a measurement. A `Duration` is recorded in seconds.
    pub fn record(&self, value: impl IntoF64) {
        self.record_many(value.into_f64(), 1);
    }

    /// Records `count` equal measurements.
    pub fn record_many(&self, value: f64, count: usize) {
        update(self.0, |handle| {
            if let Handle::Histogram(histogram) = handle {
                histogram.record_many(value, count);
            }
        });
    }

    pub(crate) fn declare(&self) {
        declare(self.0);
    }
}
