//! Tests of registries through the text that they export.

use std::collections::BTreeSet;
use std::pin::pin;
use std::task::{Context, Waker};

use crate::request::{Failure, Method, Service, Snapshot};
use crate::{CATALOG, Distribution, Histogram, Kind, Registry, Samples};

const SERVICE: Service = Service {
    requests: "esker_requests_total",
    errors: "esker_request_errors_total",
    duration: "esker_request_duration_seconds",
    failures: &Failure::ALL,
};

fn registry() -> Registry {
    Registry::new().expect("a thread")
}

fn value(registry: &Registry, series: &str) -> Option<f64> {
    let text = registry.render(&Samples::default());
    text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}

#[test]
fn names_are_unique_and_every_metric_has_help() {
    let mut names = BTreeSet::new();
    for family in CATALOG {
        assert!(family.help.ends_with('.') && !family.help.contains(['\n', '\\']), "{family:?}");
        assert!(names.insert(family.name), "{} is declared twice", family.name);
    }
}

#[test]
fn registries_begin_at_zero_and_count_only_their_own_scope() {
    const WOKEN: &str = "esker_regions_woken_total";
    let (first, second) = (registry(), registry());
    assert_eq!(value(&first, "esker_reads_total{path=\"lease\"}"), Some(0.0));
    let woken = counter!("esker_regions_woken_total");
    std::thread::scope(|threads| {
        for _ in 0..40 {
            threads.spawn(|| first.scope().run(|| (0..100).for_each(|_| woken.increment(1))));
        }
    });
    let task = pin!(second.scope().wrap(async { woken.increment(7) }));
    assert!(first.scope().run(|| task.poll(&mut Context::from_waker(Waker::noop()))).is_ready());
    assert_eq!((value(&first, WOKEN), value(&second, WOKEN)), (Some(4_000.0), Some(7.0)));
}

#[test]
fn a_later_registry_gets_nothing_of_one_that_has_gone() {
    let record = || {
        counter!("esker_log_rewrites_total").increment(1);
        gauge!("esker_log_disk_bytes", "store" => 4.to_string()).set(9.0);
    };
    let first = registry();
    let scope = first.scope();
    scope.run(record);
    assert_eq!(value(&first, "esker_log_disk_bytes{store=\"4\"}"), Some(9.0));
    drop(first);
    let second = registry();
    scope.run(record);
    assert_eq!(value(&second, "esker_log_rewrites_total"), Some(0.0));
    assert_eq!(value(&second, "esker_log_disk_bytes{store=\"4\"}"), None);
}

#[test]
fn every_metric_is_exported_once_with_its_declared_type() {
    let text = registry().render(&Samples::default());
    for family in CATALOG {
        let line = format!("# TYPE {} {}\n", family.name, family.kind.name());
        assert_eq!(text.matches(&line).count(), 1, "{line}");
        let is_histogram = family.kind == Kind::Histogram;
        assert_eq!(is_histogram, family.name.ends_with("_duration_seconds"), "{family:?}");
    }
}

#[test]
fn a_histogram_has_buckets_and_a_summary_has_quantiles() {
    let registry = registry();
    registry.scope().run(|| {
        for number in (1..=1_000).map(f64::from) {
            histogram!("esker_log_write_duration_seconds").record(number / 1e3);
            histogram!("esker_log_write_bytes").record(number);
        }
    });
    let p90 = value(&registry, "esker_log_write_bytes{quantile=\"0.9\"}").unwrap();
    assert!((890.0..=910.0).contains(&p90), "{p90}");
    assert_eq!(value(&registry, "esker_log_write_bytes_count"), Some(1_000.0));
    let bucket = "esker_log_write_duration_seconds_bucket{le=\"0.25\"}";
    assert_eq!(value(&registry, bucket), Some(250.0));
}

#[test]
fn a_snapshot_has_the_recorded_buckets() {
    let (get, registry) = (Method::new(SERVICE, "Get"), registry());
    let latencies = Histogram::new(SERVICE.duration, &[("method", "Get")]);
    registry.scope().run(|| (1..=998).for_each(|ms| latencies.record(f64::from(ms) / 1e3)));
    registry.scope().run(|| latencies.record_many(60.0, 2));
    let read = Snapshot::of(SERVICE, registry.scope()).latencies(&get);
    assert_eq!((read.count(), read.counts.last()), (1_000, Some(&2)));
    assert_eq!((read.quantile(0.5), Distribution::default().quantile(0.5)), (Some(0.5), None));
}

#[test]
fn a_sampled_series_lasts_for_one_scrape_and_keeps_its_fraction() {
    let (registry, mut samples) = (registry(), Samples::default());
    registry.scope().run(|| gauge!("esker_placement_regions").set(3.0));
    samples.set("process_cpu_seconds_total", 0.25);
    assert!(registry.render(&samples).contains("\nprocess_cpu_seconds_total 0.25\n"));
    assert_eq!(value(&registry, "process_cpu_seconds_total"), None);
    assert_eq!(value(&registry, "esker_placement_regions"), None);
}

#[test]
fn a_request_is_counted_once_whether_it_ends_or_is_dropped() {
    let get: &'static Method = Box::leak(Box::new(Method::new(SERVICE, "Get")));
    let registry = registry();
    registry.scope().run(|| get.declare());
    get.count(registry.scope());
    get.begin(registry.scope()).finish(None);
    get.begin(registry.scope()).finish(Some(Failure::Busy));
    drop(get.begin(registry.scope()));
    assert_eq!(value(&registry, "esker_requests_total{method=\"Get\"}"), Some(4.0));
    let snapshot = Snapshot::of(SERVICE, registry.scope());
    assert_eq!((snapshot.latencies(get).count(), snapshot.errors(get, Failure::Busy)), (3, 1));
    for reason in ["busy", "cancelled"] {
        let errors = format!("esker_request_errors_total{{method=\"Get\",reason=\"{reason}\"}}");
        assert_eq!(value(&registry, &errors), Some(1.0));
    }
}

#[test]
fn label_values_are_escaped() {
    let mut samples = Samples::default();
    samples.add("esker_build_info", &[("version", "a\"b\\c\nd")], 1.0);
    let text = registry().render(&samples);
    assert!(text.contains(r#"esker_build_info{version="a\"b\\c\nd"} 1"#), "{text}");
}
