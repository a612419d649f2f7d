//! Samples: metrics that are read from current state for one scrape.
//!
//! They bypass the node's recorder, which cannot remove a series and has only integer counters.

use metrics_exporter_prometheus::LabelSet;
use metrics_exporter_prometheus::formatting::{
    write_help_line, write_metric_line, write_type_line,
};

use crate::series::key;
use crate::{CATALOG, Family};

/// The values of the sampled metrics at one moment. Only the added series are exported, so a series
/// disappears with its subject, such as a removed store or a former leader's view of the cluster.
#[derive(Debug, Default)]
pub struct Samples(Vec<(&'static str, LabelSet, f64)>);

impl Samples {
    /// Adds a series of a metric that the [`CATALOG`] declares as sampled.
    pub fn add(&mut self, name: &'static str, labels: &[(&str, &str)], value: f64) {
        debug_assert!(CATALOG.iter().any(|it| it.name == name && it.is_sampled), "{name}");
        let labels = LabelSet::from_key_and_global(&key(name, labels), &Default::default());
        self.0.push((name, labels, value));
    }

    /// Adds a metric without labels.
    pub fn set(&mut self, name: &'static str, value: f64) {
        self.add(name, &[], value);
    }

    /// Adds all series of `other`.
    pub fn merge(&mut self, other: Samples) {
        self.0.extend(other.0);
    }

    /// Adds the `process_*` metrics that the operating system provides. It reads files, so it may block.
    pub fn add_process(&mut self) {
        let process = metrics_process::collector::collect();
        let float = |count: Option<u64>| count.map(|count| count as f64);
        for (name, value) in [
            ("process_cpu_seconds_total", process.cpu_seconds_total),
            ("process_resident_memory_bytes", float(process.resident_memory_bytes)),
            ("process_virtual_memory_bytes", float(process.virtual_memory_bytes)),
            ("process_threads", float(process.threads)),
            ("process_open_fds", float(process.open_fds)),
            ("process_max_fds", float(process.max_fds)),
            ("process_start_time_seconds", float(process.start_time_seconds)),
        ] {
            if let Some(value) = value {
                self.set(name, value);
            }
        }
    }

    /// Appends the help line, the type line and the samples of `family` to `text`.
    pub(crate) fn write(&self, family: &Family, text: &mut String) {
        write_help_line(text, family.name, None, None, family.help);
        write_type_line(text, family.name, None, None, family.kind.name());
        for (name, labels, value) in self.0.iter().filter(|(name, ..)| *name == family.name) {
            write_metric_line::<&str, f64>(text, name, None, labels, None, *value, None);
        }
    }
}
