//! The metrics of each node of a process. Other crates know this one as `metrics`.
//!
//! Measurements flow in through [`counter!`], [`gauge!`] and [`histogram!`]. Each goes to the
//! [`Registry`] of the node in whose [`Scope`] the code runs, and to the program's global recorder, if
//! it has installed one for the crate `metrics` on crates.io. A registry wraps a recorder of
//! `metrics-exporter-prometheus`, which stores the values and renders Prometheus' text format.
//!
//! The macros of `metrics` itself look up the series at every call, and a stored handle of theirs
//! belongs to one recorder. These macros look up a series once if its labels are literals, and their
//! handles serve every node of the process without a lock.
//!
//! The [`CATALOG`] declares every metric with its help text, so a node exports it from the start.

mod catalog;
mod distribution;
mod family;
mod registry;
pub mod request;
mod samples;
mod scope;
mod series;

pub use catalog::CATALOG;
pub use distribution::Distribution;
pub use family::{Family, Kind};
pub use metrics_facade::IntoF64;
pub use registry::Registry;
pub use samples::Samples;
pub use scope::{Scope, Scoped, scoped};
pub use series::{Counter, Gauge, Histogram};

/// The [`Counter`] with this name and these labels: `counter!("name", "label" => value)`.
#[macro_export]
macro_rules! counter {
    ($($series:tt)*) => { $crate::handle!(Counter, $($series)*) };
}

/// The [`Gauge`] with this name and these labels.
#[macro_export]
macro_rules! gauge {
    ($($series:tt)*) => { $crate::handle!(Gauge, $($series)*) };
}

/// The [`Histogram`] with this name and these labels.
#[macro_export]
macro_rules! histogram {
    ($($series:tt)*) => { $crate::handle!(Histogram, $($series)*) };
}

#[doc(hidden)]
#[macro_export]
macro_rules! handle {
    ($type:ident, $name:literal $(, $label:literal => $value:literal)* $(,)?) => {{
        static HANDLE: ::std::sync::LazyLock<$crate::$type> =
            ::std::sync::LazyLock::new(|| $crate::$type::new($name, &[$(($label, $value)),*]));
        *HANDLE
    }};
    ($type:ident, $name:literal $(, $label:literal => $value:expr)* $(,)?) => {
        $crate::$type::new($name, &[$(($label, ::std::convert::AsRef::<str>::as_ref(&$value))),*])
    };
}

#[cfg(test)]
mod tests;
