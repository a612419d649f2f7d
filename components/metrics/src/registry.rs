//! The registry: one node's Prometheus recorder, with its handle for each series.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusRecorder};

use crate::distribution::BUCKET_BOUNDS;
use crate::series::{Handle, MAX_SERIES, Series};
use crate::{CATALOG, Samples, Scope};

/// The recorder buffers each measurement of a distribution, in about 17 bytes, until it is drained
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
    pub fn handle(&self, series: &Series) -> &Handle {
        self.handles[series.index].get_or_init(|| series.register(&self.prometheus))
    }

    /// The recorded series, in Prometheus' text format.
    pub fn render(&self) -> String {
        self.prometheus.handle().render()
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

        // A task would not do: an embedding program's reads can occupy the runtime without yielding.
        let (exporter, (stop, stopped)) = (prometheus.handle(), mpsc::sync_channel(0));
        std::thread::Builder::new().name("esker-metrics".into()).spawn(move || {
            while stopped.recv_timeout(DRAIN_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                exporter.run_upkeep();
            }
        })?;

        let recorder = Arc::new(NodeRecorder {
            scope: Scope(NEXT_ID.fetch_add(1, Relaxed)),
            prometheus,
            handles: std::iter::repeat_with(OnceLock::new).take(MAX_SERIES).collect(),
        });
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
