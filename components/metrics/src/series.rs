//! Series, which are a metric with values for its labels, and the handles that record in them.
//!
//! All nodes of a process share the table of series, so a handle may be a static. Their values are
//! in each node's registry.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use metrics_facade::IntoF64;
use parking_lot::RwLock;

use crate::distribution::{BINS, BUCKETS, bin_of, bucket_of};
use crate::recorder::GlobalSeries;
use crate::registry::{Shard, Values};
use crate::{CATALOG, Distribution, Family, Kind, Scope, text};

/// The series of a process. A further one records nothing. A node begins with about 700.
pub(crate) const MAX_SERIES: usize = 4_096;

/// The words of a distribution are its sum, its buckets, and for a summary its bins.
const BUCKETS_AT: usize = 1;
pub(crate) const BINS_AT: usize = BUCKETS_AT + BUCKETS;

/// By name and formatted labels.
static TABLE: RwLock<BTreeMap<(&'static str, String), &'static Series>> =
    RwLock::new(BTreeMap::new());

#[derive(Debug)]
pub(crate) struct Series {
    pub family: &'static Family,
    /// As the text format has them between its braces.
    pub labels: String,
    /// The place of its values in every registry.
    pub index: usize,
    global: GlobalSeries,
}

impl Series {
    /// `None` if the catalog has no metric of this name and of one of these kinds, or the table is full.
    pub fn find(name: &str, kinds: &[Kind], labels: &[(&str, &str)]) -> Option<&'static Series> {
        let family = CATALOG.iter().find(|it| it.name == name && kinds.contains(&it.kind))?;
        let id = (family.name, text::labels(labels));
        if let Some(&known) = TABLE.read().get(&id) {
            return Some(known);
        }
        let mut table = TABLE.write();
        let index = table.len();
        if index == MAX_SERIES {
            return table.get(&id).copied();
        }
        let global = GlobalSeries::new(family, labels);
        let series = Series { family, labels: id.1.clone(), index, global };
        Some(*table.entry(id).or_insert_with(|| Box::leak(Box::new(series))))
    }

    /// In the order of their names and labels.
    pub fn all() -> Vec<&'static Series> {
        TABLE.read().values().copied().collect()
    }

    /// How many words hold its state.
    pub fn words(&self) -> usize {
        match self.family.kind {
            Kind::Counter | Kind::Gauge | Kind::Untyped => 1,
            Kind::Histogram => BINS_AT,
            Kind::Summary => BINS_AT + BINS,
        }
    }

    pub fn counter_value(&self, values: &Values) -> u64 {
        values.shards(self).map(|shard| shard.word(0).load(Relaxed)).fold(0, u64::wrapping_add)
    }

    /// The value of a gauge, or the sum of a distribution.
    pub fn float_value(&self, values: &Values) -> f64 {
        let parts = values.shards(self).map(|shard| f64::from_bits(shard.word(0).load(Relaxed)));
        parts.fold(0.0, |sum, part| sum + part)
    }

    pub fn distribution(&self, values: &Values) -> Distribution {
        let mut all = Distribution { sum: self.float_value(values), ..Distribution::default() };
        values.add_up(self, BUCKETS_AT, &mut all.counts);
        all
    }

    #[inline]
    fn own_shard(&self) -> Option<&'static Shard> {
        Some(Values::of(Scope::current())?.own_shard(self))
    }
}

#[inline]
fn add_float(word: &AtomicU64, amount: f64) {
    let mut old = word.load(Relaxed);
    while let Err(found) =
        word.compare_exchange_weak(old, (f64::from_bits(old) + amount).to_bits(), Relaxed, Relaxed)
    {
        old = found;
    }
}

/// Has the registry of the current scope export a series before its first measurement.
fn declare(series: Option<&Series>) {
    if let (Some(series), Some(values)) = (series, Values::of(Scope::current())) {
        values.declare(series);
    }
}

/// A number that only grows.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Counter(Option<&'static Series>);

impl Counter {
    /// Looks the series up. It records nothing unless the [`CATALOG`] has such a counter.
    pub fn new(name: &str, labels: &[(&str, &str)]) -> Counter {
        Counter(Series::find(name, &[Kind::Counter], labels))
    }

    pub fn increment(&self, amount: u64) {
        let Some(series) = self.0 else { return };
        if let Some(shard) = series.own_shard() {
            shard.word(0).fetch_add(amount, Relaxed);
        }
        self.increment_global(amount);
    }

    /// Counts only for the program's recorder.
    #[inline]
    pub(crate) fn increment_global(&self, amount: u64) {
        let Some(series) = self.0 else { return };
        series.global.increment_counter(amount);
    }

    /// The count in the registry of `scope`.
    pub fn read(&self, scope: Scope) -> u64 {
        self.0.zip(Values::of(scope)).map_or(0, |(series, values)| series.counter_value(values))
    }

    pub(crate) fn declare(&self) {
        declare(self.0);
    }
}

/// A number that goes up and down. What raises it must lower it in the same [`Scope`].
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Gauge(Option<&'static Series>);

impl Gauge {
    /// Looks the series up. It records nothing unless the [`CATALOG`] has such a gauge.
    pub fn new(name: &str, labels: &[(&str, &str)]) -> Gauge {
        Gauge(Series::find(name, &[Kind::Gauge], labels))
    }

    pub fn increment(&self, amount: impl IntoF64) {
        let Some(series) = self.0 else { return };
        let amount = amount.into_f64();
        if let Some(shard) = series.own_shard() {
            add_float(shard.word(0), amount);
        }
        series.global.increment_gauge(amount);
    }

    pub fn decrement(&self, amount: impl IntoF64) {
        self.increment(-amount.into_f64());
    }

    /// For a gauge that is never incremented or decremented.
    pub fn set(&self, value: impl IntoF64) {
        let Some(series) = self.0 else { return };
        let value = value.into_f64();
        if let Some(values) = Values::of(Scope::current()) {
            values.shard(series, 0).word(0).store(value.to_bits(), Relaxed);
        }
        series.global.set_gauge(value);
    }
}

/// A distribution of measurements: a histogram or a summary, as the [`CATALOG`] says.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Histogram(Option<&'static Series>);

impl Histogram {
    /// Looks the series up. It records nothing unless the [`CATALOG`] has such a distribution.
    pub fn new(name: &str, labels: &[(&str, &str)]) -> Histogram {
        Histogram(Series::find(name, &[Kind::Histogram, Kind::Summary], labels))
    }

    /// Records a measurement. A `Duration` counts as its seconds.
    pub fn record(&self, value: impl IntoF64) {
        self.record_many(value.into_f64(), 1);
    }

    /// Records `count` equal measurements.
    pub fn record_many(&self, value: f64, count: usize) {
        self.record_in(Scope::current(), value, count);
    }

    #[inline]
    pub(crate) fn record_in(&self, scope: Scope, value: f64, count: usize) {
        let Some(series) = self.0 else { return };
        if let Some(values) = Values::of(scope) {
            let shard = values.own_shard(series);
            add_float(shard.word(0), value * count as f64);
            shard.word(BUCKETS_AT + bucket_of(value)).fetch_add(count as u64, Relaxed);
            if series.family.kind == Kind::Summary {
                shard.word(BINS_AT + bin_of(value)).fetch_add(count as u64, Relaxed);
            }
        }
        series.global.record_many(value, count);
    }

    /// The state in the registry of `scope`.
    pub fn read(&self, scope: Scope) -> Distribution {
        let found = self.0.zip(Values::of(scope));
        found.map(|(series, values)| series.distribution(values)).unwrap_or_default()
    }

    pub(crate) fn declare(&self) {
        declare(self.0);
    }
}
