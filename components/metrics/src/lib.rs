//! The metrics of each node of a process. Other crates know this one as `metrics`.
//!
//! Measurements flow in through [`counter!`], [`gauge!`] and [`histogram!`]. They go to the
//! [`Registry`] of the node in whose [`Scope`] the code runs, and to the global recorder of the crate
//! `metrics` on crates.io, if the program has installed one. Prometheus' text format flows out.
//!
//! The [`CATALOG`] declares every metric with its help text, so a registry exports it from the start.
//! Recording takes no lock and reads no clock, and threads write to cache lines of their own. A macro
//! call whose labels are literals looks its series up once.

mod catalog;
mod distribution;
mod family;
mod recorder;
mod registry;
pub mod request;
mod scope;
mod series;
mod text;

pub use catalog::CATALOG;
pub use distribution::{BUCKET_BOUNDS, Distribution};
pub use family::{Family, Kind};
pub use metrics_facade::IntoF64;
pub use registry::{ROTATE_INTERVAL, Registry};
pub use scope::{Scope, Scoped, scoped};
pub use series::{Counter, Gauge, Histogram};
pub use text::Samples;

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
