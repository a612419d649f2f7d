//! Tests of registries through the text that they export.

use std::collections::BTreeSet;
use std::pin::pin;
use std::task::{Context, Waker};

use crate::request::{Failure, Method, Service};
use crate::{CATALOG, Distribution, Registry, Samples};

fn value(registry: &Registry, series: &str) -> Option<f64> {
    let text = registry.render(&Samples::default());
    text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}

#[test]
fn names_are_unique_and_every_metric_has_help() {
    let mut names = BTreeSet::new();
    for family in CATALOG {
        assert!(family.help.ends_with('.') && !family.help.contains(['\n', '\\']), "{family:?}");
        for name in [family.name].into_iter().chain(family.histogram) {
            assert!(names.insert(name), "{name} is declared twice");
        }
    }
}

#[test]
fn registries_begin_at_zero_and_count_only_their_own_scope() {
    const WOKEN: &str = "esker_regions_woken_total";
    let (first, second) = (Registry::new(), Registry::new());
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
    let first = Registry::new();
    let scope = first.scope();
    scope.run(record);
    assert_eq!(value(&first, "esker_log_disk_bytes{store=\"4\"}"), Some(9.0));
    drop(first);
    let second = Registry::new();
    scope.run(record);
    assert_eq!(value(&second, "esker_log_rewrites_total"), Some(0.0));
    assert_eq!(value(&second, "esker_log_disk_bytes{store=\"4\"}"), None);
}

#[test]
fn a_summary_forgets_after_a_minute_and_its_histogram_does_not() {
    let registry = Registry::new();
    let writes = histogram!("esker_log_write_seconds");
    registry.scope().run(|| (1..=1_000).for_each(|ms| writes.record(f64::from(ms) / 1e3)));
    for _ in 0..3 {
        let p90 = value(&registry, "esker_log_write_seconds{quantile=\"0.9\"}").unwrap();
        assert!((0.87..=0.9).contains(&p90), "{p90}");
        registry.rotate();
    }
    assert_eq!(value(&registry, "esker_log_write_seconds{quantile=\"0.9\"}"), Some(0.0));
    assert_eq!(value(&registry, "esker_log_write_seconds_count"), Some(1_000.0));
    let bucket = "esker_log_write_duration_seconds_bucket{le=\"0.25\"}";
    assert_eq!(value(&registry, bucket), Some(250.0));
    let median = writes.read(registry.scope()).quantile(0.5);
    assert_eq!((median, Distribution::default().quantile(0.5)), (Some(0.5), None));
}

#[test]
fn a_request_is_counted_once_whether_it_ends_or_is_dropped() {
    let service = Service {
        requests: "esker_requests_total",
        errors: "esker_request_errors_total",
        duration: "esker_request_duration_seconds",
        failures: &Failure::ALL,
    };
    let get: &'static Method = Box::leak(Box::new(Method::new(service, "Get")));
    let registry = Registry::new();
    registry.scope().run(|| get.declare());
    get.count(registry.scope());
    get.begin(registry.scope()).finish(None);
    get.begin(registry.scope()).finish(Some(Failure::Busy));
    drop(get.begin(registry.scope()));
    assert_eq!(value(&registry, "esker_requests_total{method=\"Get\"}"), Some(4.0));
    assert_eq!(get.duration.read(registry.scope()).count(), 3);
    for reason in ["busy", "cancelled"] {
        let errors = format!("esker_request_errors_total{{method=\"Get\",reason=\"{reason}\"}}");
        assert_eq!(value(&registry, &errors), Some(1.0));
    }
}

#[test]
fn label_values_are_escaped() {
    let mut samples = Samples::default();
    samples.add("esker_build_info", &[("version", "a\"b\\c\nd")], 1.0);
    let text = Registry::new().render(&samples);
    assert!(text.contains(r#"esker_build_info{version="a\"b\\c\nd"} 1"#), "{text}");
}
