//! Passes measurements on to the global recorder of the crate `metrics`.
//!
//! Each incompatible version of that crate has a global recorder of its own, which does not see what
//! is recorded through another. A program may have installed that of 0.24 or of 0.25, so both are fed.

use std::sync::OnceLock;

use crate::Family;

/// Defines `$name`, the handles of one series in the recorder of the crate `$facade`.
macro_rules! handles {
    ($name:ident, $facade:ident) => {
        /// Each is taken at the first measurement.
        #[derive(Debug)]
        struct $name {
            key: $facade::Key,
            counter: OnceLock<$facade::Counter>,
            gauge: OnceLock<$facade::Gauge>,
            histogram: OnceLock<$facade::Histogram>,
        }

        impl $name {
            const METADATA: $facade::Metadata<'static> =
                $facade::Metadata::new("esker", $facade::Level::INFO, None);

            fn new(name: &'static str, labels: &[(&str, &str)]) -> Self {
                let labels: Vec<_> = labels
                    .iter()
                    .map(|&(label, value)| $facade::Label::new(label.to_owned(), value.to_owned()))
                    .collect();
                Self {
                    key: $facade::Key::from_parts(name, labels),
                    counter: OnceLock::new(),
                    gauge: OnceLock::new(),
                    histogram: OnceLock::new(),
                }
            }

            #[inline]
            fn counter(&self, family: &Family) -> &$facade::Counter {
                self.counter.get_or_init(|| {
                    $facade::with_recorder(|recorder| {
                        recorder.describe_counter(family.name.into(), None, family.help.into());
                        recorder.register_counter(&self.key, &Self::METADATA)
                    })
                })
            }

            #[inline]
            fn gauge(&self, family: &Family) -> &$facade::Gauge {
                self.gauge.get_or_init(|| {
                    $facade::with_recorder(|recorder| {
                        recorder.describe_gauge(family.name.into(), None, family.help.into());
                        recorder.register_gauge(&self.key, &Self::METADATA)
                    })
                })
            }

            #[inline]
            fn histogram(&self, family: &Family) -> &$facade::Histogram {
                self.histogram.get_or_init(|| {
                    $facade::with_recorder(|recorder| {
                        recorder.describe_histogram(family.name.into(), None, family.help.into());
                        recorder.register_histogram(&self.key, &Self::METADATA)
                    })
                })
            }
        }
    };
}

handles!(Handles0_25, metrics_facade);
handles!(Handles0_24, metrics_facade_0_24);

/// One series in the program's recorder.
#[derive(Debug)]
pub(crate) struct GlobalSeries {
    family: &'static Family,
    v0_25: Handles0_25,
    v0_24: Handles0_24,
}

impl GlobalSeries {
    pub fn new(family: &'static Family, labels: &[(&str, &str)]) -> GlobalSeries {
        GlobalSeries {
            family,
            v0_25: Handles0_25::new(family.name, labels),
            v0_24: Handles0_24::new(family.name, labels),
        }
    }

    #[inline]
    pub fn increment_counter(&self, amount: u64) {
        self.v0_25.counter(self.family).increment(amount);
        self.v0_24.counter(self.family).increment(amount);
    }

    #[inline]
    pub fn increment_gauge(&self, amount: f64) {
        self.v0_25.gauge(self.family).increment(amount);
        self.v0_24.gauge(self.family).increment(amount);
    }

    #[inline]
    pub fn set_gauge(&self, value: f64) {
        self.v0_25.gauge(self.family).set(value);
        self.v0_24.gauge(self.family).set(value);
    }

    #[inline]
    pub fn record_many(&self, value: f64, count: usize) {
        self.v0_25.histogram(self.family).record_many(value, count);
        self.v0_24.histogram(self.family).record_many(value, count);
    }
}
