//! The registry: one node's Prometheus recorder, with its handle for each series.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, SyncSender};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusRecorder};
use metrics_facade::HistogramFn;
use parking_lot::Mutex;

use crate::distribution::BUCKET_BOUNDS;
use crate::series::{Handle, MAX_SERIES, Series};
use crate::{CATALOG, Kind, Samples, Scope};

/// The recorder buffers each measurement of a distribution, in about 20 bytes, until it is drained
/// into buckets or quantiles. This interval bounds that memory when nobody scrapes.
const DRAIN_INTERVAL: Duration = Duration::from_secs(1);

/// The recorders of all registries that exist, oldest first. Reading the list takes no lock and
/// changes no shared reference count.
static LIVE: LazyLock<ArcSwap<Vec<Arc<NodeRecorder>>>> = LazyLock::new(Default::default);

/// The recorder of one node.
pub(crate) struct NodeRecorder {
    scope: Scope,
    prometheus: PrometheusRecorder,
    /// Indexed by [`Series::index`], so that a measurement needs no lookup by name.
    handles: Box<[OnceLock<Handle>]>,
    summary_sender: Sender<(&'static Series, f64)>,
    /// Only a drain takes this lock, never a measurement.
    summary_receiver: Mutex<Receiver<(&'static Series, f64)>>,
}

impl NodeRecorder {
    /// Calls `work` with the recorder of `scope`. Returns `None` if its registry has been dropped.
    #[inline]
    pub fn with<T>(scope: Scope, work: impl FnOnce(&NodeRecorder) -> T) -> Option<T> {
        let live = LIVE.load();
        let recorder = live.iter().find(|recorder| recorder.scope == scope)?;
        Some(work(recorder))
    }

    /// The scope of the oldest registry, or the default scope if there is none.
    pub fn oldest_scope() -> Scope {
        LIVE.load().first().map(|recorder| recorder.scope).unwrap_or_default()
    }

    /// The handle of `series`. The first call registers the series, which is exported from then on.
    #[inline]
    pub fn handle(&self, series: &'static Series) -> &Handle {
        self.handles[series.index].get_or_init(|| {
            let handle = series.register(&self.prometheus);
            if series.family.kind != Kind::Summary {
                return handle;
            }
            let queue = SummaryQueue { series, sender: self.summary_sender.clone() };
            Handle::Histogram(metrics_facade::Histogram::from_arc(Arc::new(queue)))
        })
    }

    /// Moves all buffered measurements into buckets and quantiles.
    ///
    /// The exporter drains its buffer newest first. An empty summary starts its window at the first
    /// measurement that it sees, and leaves older ones out of its quantiles. So each summary gets its
    /// oldest measurement alone, before the others.
    fn drain(&self) {
        let (queued, exporter) = (self.summary_receiver.lock(), self.prometheus.handle());
        let mut started = BTreeMap::new();
        for (series, value) in queued.try_iter() {
            let is_first = !started.contains_key(&series.index);
            let handle =
                started.entry(series.index).or_insert_with(|| series.register(&self.prometheus));
            if let Handle::Histogram(summary) = handle {
                summary.record(value);
            }
            if is_first {
                exporter.run_upkeep();
            }
        }
        exporter.run_upkeep();
    }

    /// The recorded series, in Prometheus' text format.
    pub fn render(&self) -> String {
        self.drain();
        self.prometheus.handle().render()
    }
}

/// Queues a summary's measurements in order, for [`NodeRecorder::drain`].
struct SummaryQueue {
    series: &'static Series,
    sender: Sender<(&'static Series, f64)>,
}

impl HistogramFn for SummaryQueue {
    fn record(&self, value: f64) {
        // The receiver belongs to the recorder that owns this handle, so sending cannot fail.
        let _ = self.sender.send((self.series, value));
    }
}

/// The metrics of one node.
pub struct Registry {
    recorder: Arc<NodeRecorder>,
    /// Dropping it ends the thread that drains the recorder.
    _stop: SyncSender<()>,
}

impl Registry {
    /// Creates a registry in which every series that the [`CATALOG`] declares is zero. Fails if the
    /// system refuses a thread.
    pub fn new() -> io::Result<Registry> {
        /// Zero is the default scope, which belongs to no registry.
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        let prometheus = PrometheusBuilder::new()
            .set_buckets_for_metric(Matcher::Suffix("_duration_seconds".into()), &BUCKET_BOUNDS)
            .expect("the list of buckets is not empty")
            .build_recorder();

        let (summary_sender, summary_receiver) = mpsc::channel();
        let recorder = Arc::new(NodeRecorder {
            scope: Scope(NEXT_ID.fetch_add(1, Relaxed)),
            prometheus,
            handles: std::iter::repeat_with(OnceLock::new).take(MAX_SERIES).collect(),
            summary_sender,
            summary_receiver: Mutex::new(summary_receiver),
        });

        // A task would not do: an embedding program's reads can occupy the runtime without yielding.
        let (drained, (stop, stopped)) = (Arc::clone(&recorder), mpsc::sync_channel(0));
        std::thread::Builder::new().name("esker-metrics".into()).spawn(move || {
            while stopped.recv_timeout(DRAIN_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                drained.drain();
            }
        })?;

        for family in CATALOG {
            for labels in family.initial_series() {
                if let Some(series) = Series::find(family.name, &[family.kind], &labels) {
                    recorder.handle(series);
                }
            }
        }
        LIVE.rcu(|live| live.iter().chain([&recorder]).cloned().collect::<Vec<_>>());
        Ok(Registry { recorder, _stop: stop })
    }

    /// The scope whose measurements this registry receives.
    pub fn scope(&self) -> Scope {
        self.recorder.scope
    }

    /// The recorded metrics and the current `samples`, in Prometheus' text format. A metric without
    /// any series still has its help and type lines.
    pub fn render(&self, samples: &Samples) -> String {
        let mut text = self.recorder.render();
        let mut sampled = String::new();
        for family in CATALOG {
            if family.is_sampled || !text.contains(&format!("# TYPE {} ", family.name)) {
                samples.write(family, &mut sampled);
            }
        }
        text.push_str(&sampled);
        text
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let scope = self.scope();
        LIVE.rcu(|live| live.iter().filter(|it| it.scope != scope).cloned().collect::<Vec<_>>());
    }
}
