//! The declaration of one metric: its name, kind, help text and the series that exist from the start.

/// The type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Counter,
    Gauge,
    /// Cumulative buckets of seconds, which can be added across nodes.
    Histogram,
    /// Quantiles over the last minute.
    Summary,
    /// A gauge whose name Prometheus reserves for another type.
    Untyped,
}

impl Kind {
    /// The name in Prometheus' text format.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
            Kind::Summary => "summary",
            Kind::Untyped => "untyped",
        }
    }
}

/// Label names, each with its values.
type LabelValues = &'static [(&'static str, &'static [&'static str])];

/// A metric with all its series.
#[derive(Clone, Copy, Debug)]
pub struct Family {
    pub name: &'static str,
    pub kind: Kind,
    pub help: &'static str,
    /// Of a summary: the name under which the same measurements are exported as a histogram.
    pub histogram: Option<&'static str>,
    /// Of a counter: a histogram whose measurements it also counts, which saves a write for each.
    pub(crate) includes: Option<&'static str>,
    /// Each combination of these values exists from the start.
    labels: LabelValues,
    /// Whether a registry exports only the [`Samples`](crate::Samples) of each scrape.
    pub(crate) is_sampled: bool,
}

impl Family {
    pub(crate) const fn new(kind: Kind, name: &'static str, help: &'static str) -> Family {
        Family { name, kind, help, histogram: None, includes: None, labels: &[], is_sampled: false }
    }

    /// A label without values stands for values that only the recording code knows.
    pub(crate) const fn by(self, labels: LabelValues) -> Family {
        Family { labels, ..self }
    }

    pub(crate) const fn with_histogram(self, name: &'static str) -> Family {
        Family { histogram: Some(name), ..self }
    }

    pub(crate) const fn including(self, histogram: &'static str) -> Family {
        Family { includes: Some(histogram), ..self }
    }

    pub(crate) const fn sampled(self) -> Family {
        Family { is_sampled: true, ..self }
    }

    /// The labels of the series that exist from the start.
    pub(crate) fn initial_series(&self) -> Vec<Vec<(&'static str, &'static str)>> {
        let mut all: Vec<Vec<(&str, &str)>> =
            if self.is_sampled { Vec::new() } else { vec![Vec::new()] };
        for &(label, values) in self.labels {
            let mut longer = Vec::new();
            for series in &all {
                longer
                    .extend(values.iter().map(|&value| [&series[..], &[(label, value)]].concat()));
            }
            all = longer;
        }
        all
    }
}
