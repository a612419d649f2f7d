//! The registry: the values of all series for one node.
//!
//! Values live in a static pool, and a later node reuses the memory of one that has gone. So a
//! [`Scope`] can reach them without a reference count, for which all threads would contend.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;

use parking_lot::Mutex;

use crate::distribution::BINS;
use crate::scope::OLDEST;
use crate::series::{BINS_AT, MAX_SERIES, Series};
use crate::{CATALOG, Kind, Samples, Scope, text};

/// How often the owner of a registry calls [`Registry::rotate`].
pub const ROTATE_INTERVAL: Duration = Duration::from_secs(20);
/// The intervals that a summary's quantiles cover, the unfinished one included.
const WINDOW_INTERVALS: usize = 3;

/// The registries that exist at once in a process. A further one exports only its samples.
const MAX_REGISTRIES: usize = 1_024;
/// The parts into which each series is divided. Threads take them in turn.
const SHARDS: usize = 32;
const LINE_WORDS: usize = 8;

static POOL: [OnceLock<Box<Values>>; MAX_REGISTRIES] = [const { OnceLock::new() }; MAX_REGISTRIES];
/// The ids of the registries that exist, oldest first.
static LIVE: Mutex<Vec<u64>> = Mutex::new(Vec::new());

#[derive(Default)]
#[repr(align(64))]
struct CacheLine([AtomicU64; LINE_WORDS]);

/// The words of one series that one thread writes.
pub(crate) struct Shard(Box<[CacheLine]>);

impl Shard {
    #[inline]
    pub fn word(&self, at: usize) -> &AtomicU64 {
        &self.0[at / LINE_WORDS].0[at % LINE_WORDS]
    }
}

/// One series of one node.
#[derive(Default)]
struct Slot {
    is_exported: AtomicBool,
    shards: [OnceLock<Shard>; SHARDS],
}

pub(crate) struct Values {
    /// The id of the registry that uses them, or 0. An id modulo [`MAX_REGISTRIES`] is the place in
    /// the pool.
    owner: AtomicU64,
    slots: Box<[OnceLock<Box<Slot>>]>,
}

impl Values {
    #[inline]
    pub fn of(scope: Scope) -> Option<&'static Values> {
        let values = &**POOL[scope.0 as usize % MAX_REGISTRIES].get()?;
        (scope.0 != 0 && values.owner.load(Acquire) == scope.0).then_some(values)
    }

    #[inline]
    fn slot(&self, series: &Series) -> &Slot {
        let slot = self.slots[series.index].get_or_init(Box::default);
        if !slot.is_exported.load(Relaxed) {
            slot.is_exported.store(true, Relaxed);
        }
        slot
    }

    pub fn declare(&self, series: &Series) {
        self.slot(series);
    }

    pub fn is_exported(&self, series: &Series) -> bool {
        self.slots[series.index].get().is_some_and(|slot| slot.is_exported.load(Relaxed))
    }

    #[inline]
    pub fn shard(&self, series: &Series, number: usize) -> &Shard {
        self.slot(series).shards[number].get_or_init(|| {
            let lines = series.words().div_ceil(LINE_WORDS);
            Shard(std::iter::repeat_with(CacheLine::default).take(lines).collect())
        })
    }

    /// The shard of the calling thread.
    #[inline]
    pub fn own_shard(&self, series: &Series) -> &Shard {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        thread_local! {
            static NUMBER: Cell<Option<usize>> = const { Cell::new(None) };
        }
        let number = NUMBER.get().unwrap_or_else(|| {
            let number = NEXT.fetch_add(1, Relaxed) % SHARDS;
            NUMBER.set(Some(number));
            number
        });
        self.shard(series, number)
    }

    /// The shards that were ever written.
    pub fn shards(&self, series: &Series) -> impl Iterator<Item = &Shard> {
        let slot = self.slots[series.index].get();
        slot.into_iter().flat_map(|slot| slot.shards.iter().filter_map(OnceLock::get))
    }

    /// Adds the words from `first` on of all shards to `sums`.
    pub fn add_up(&self, series: &Series, first: usize, sums: &mut [u64]) {
        for shard in self.shards(series) {
            for (at, sum) in sums.iter_mut().enumerate() {
                *sum += shard.word(first + at).load(Relaxed);
            }
        }
    }

    fn bins(&self, series: &Series) -> Vec<u64> {
        let mut bins = vec![0; BINS];
        self.add_up(series, BINS_AT, &mut bins);
        bins
    }

    fn clear(&self) {
        for slot in self.slots.iter().filter_map(OnceLock::get) {
            slot.is_exported.store(false, Relaxed);
            let lines = slot.shards.iter().filter_map(OnceLock::get).flat_map(|shard| &shard.0);
            lines.flat_map(|line| &line.0).for_each(|word| word.store(0, Relaxed));
        }
    }
}

/// The metrics of one node.
pub struct Registry {
    scope: Scope,
    /// The bins of each summary at the last rotations, oldest first, by the index of its series.
    rotated: Mutex<VecDeque<BTreeMap<usize, Vec<u64>>>>,
}

impl Default for Registry {
    fn default() -> Registry {
        Registry::new()
    }
}

impl Registry {
    /// A registry in which all that the [`CATALOG`] declares is zero.
    pub fn new() -> Registry {
        static GENERATION: AtomicU64 = AtomicU64::new(1);
        let mut live = LIVE.lock();
        let places = MAX_REGISTRIES as u64;
        let Some(place) = (0..places).find(|place| live.iter().all(|id| id % places != *place))
        else {
            return Registry { scope: Scope::default(), rotated: Mutex::default() };
        };
        let values = POOL[place as usize].get_or_init(|| {
            let slots = std::iter::repeat_with(OnceLock::new).take(MAX_SERIES).collect();
            Box::new(Values { owner: AtomicU64::new(0), slots })
        });
        values.clear();
        for family in CATALOG {
            for labels in family.initial_series() {
                if let Some(series) = Series::find(family.name, &[family.kind], &labels) {
                    values.declare(series);
                }
            }
        }
        let id = GENERATION.fetch_add(1, Relaxed) * places + place;
        values.owner.store(id, Release);
        live.push(id);
        OLDEST.store(live[0], Relaxed);
        Registry { scope: Scope(id), rotated: Mutex::default() }
    }

    /// The scope whose measurements come here.
    pub fn scope(&self) -> Scope {
        self.scope
    }

    /// Takes the oldest interval out of the summaries' quantiles.
    pub fn rotate(&self) {
        let Some(values) = Values::of(self.scope) else { return };
        let summaries = Series::all().into_iter().filter(|it| it.family.kind == Kind::Summary);
        let bins = summaries.map(|series| (series.index, values.bins(series))).collect();
        let mut rotated = self.rotated.lock();
        if rotated.len() == WINDOW_INTERVALS {
            rotated.pop_front();
        }
        rotated.push_back(bins);
    }

    /// The bins of a summary's recent measurements.
    fn recent_bins(&self, values: &Values, series: &Series) -> Vec<u64> {
        let rotated = self.rotated.lock();
        let mut bins = values.bins(series);
        let oldest = rotated.front().filter(|_| rotated.len() == WINDOW_INTERVALS);
        if let Some(before) = oldest.and_then(|oldest| oldest.get(&series.index)) {
            bins.iter_mut()
                .zip(before)
                .for_each(|(bin, before)| *bin = bin.saturating_sub(*before));
        }
        bins
    }

    /// All metrics in Prometheus' text format, with the `samples` of this moment.
    pub fn render(&self, samples: &Samples) -> String {
        let mut by_name: BTreeMap<&str, Vec<(&Series, &Values)>> = BTreeMap::new();
        if let Some(values) = Values::of(self.scope) {
            for series in Series::all() {
                if !series.family.is_sampled && values.is_exported(series) {
                    by_name.entry(series.family.name).or_default().push((series, values));
                }
            }
        }
        let series_of = |name: &str| by_name.get(name).map_or(&[][..], Vec::as_slice);
        let mut out = text::Writer::default();
        for family in CATALOG {
            let recorded = series_of(family.name);
            out.family(family.name, family.kind, family.help);
            out.samples(samples);
            for &(series, values) in recorded {
                let labels = &series.labels;
                match family.kind {
                    Kind::Counter => {
                        let included = series_of(family.includes.unwrap_or_default()).iter();
                        let included = included.filter(|(other, _)| other.labels == *labels);
                        let timed: u64 =
                            included.map(|(other, _)| other.distribution(values).count()).sum();
                        out.value(labels, series.counter_value(values) + timed);
                    }
                    Kind::Gauge | Kind::Untyped => out.value(labels, series.float_value(values)),
                    Kind::Histogram => out.histogram(labels, &series.distribution(values)),
                    Kind::Summary => {
                        let recent = self.recent_bins(values, series);
                        out.summary(labels, &series.distribution(values), &recent);
                    }
                }
            }
            if let Some(name) = family.histogram {
                out.family(name, Kind::Histogram, family.help);
                for (series, values) in recorded {
                    out.histogram(&series.labels, &series.distribution(values));
                }
            }
        }
        out.finish()
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let mut live = LIVE.lock();
        live.retain(|id| *id != self.scope.0);
        OLDEST.store(live.first().copied().unwrap_or(0), Relaxed);
        if let Some(values) = Values::of(self.scope) {
            values.owner.store(0, Release);
        }
    }
}
