//! The declaration of one metric: its name, kind, help text and the series that exist from the start.

/// The type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Counter,
    Gauge,
    /// Cumulative buckets of seconds, which can be added across nodes. The name must end in
    /// `_duration_seconds`, by which the recorder tells a histogram from a summary.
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
    /// A series for each combination of these values exists from the start.
    labels: LabelValues,
    /// Whether its values come from the [`Samples`](crate::Samples) of each scrape, not from the recorder.
    pub(crate) is_sampled: bool,
}

impl Family {
    pub(crate) const fn new(kind: Kind, name: &'static str, help: &'static str) -> Family {
        Family { name, kind, help, labels: &[], is_sampled: false }
    }

    /// Declares the labels. An empty list of values means that only the recording code knows them.
    pub(crate) const fn by(self, labels: LabelValues) -> Family {
        Family { labels, ..self }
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
