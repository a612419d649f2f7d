//! The rate, errors and latency of a service's methods.
//!
//! Every request that begins is counted once, when it ends: with its response, or as cancelled when
//! its [`Timer`] is dropped.

use std::collections::HashMap;
use std::time::Instant;

use crate::distribution::BUCKET_BOUNDS;
use crate::registry::NodeRecorder;
use crate::{Counter, Distribution, Histogram, Scope};

/// Why a request failed: the label `reason`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// Another store leads. Clients follow the redirect.
    NotLeader,
    /// The client's cached route is out of date. Clients look up the region again.
    StaleRoute,
    /// The replica cannot serve the request yet, but soon will.
    NotReady,
    Busy,
    DiskFull,
    /// A write may or may not have happened.
    Undetermined,
    /// The request is invalid, or would be refused again for another reason.
    Refused,
    Unavailable,
    /// The caller gave up before the response.
    Cancelled,
}

impl Failure {
    /// Every reason.
    pub const ALL: [Failure; 9] = [
        Failure::NotLeader,
        Failure::StaleRoute,
        Failure::NotReady,
        Failure::Busy,
        Failure::DiskFull,
        Failure::Undetermined,
        Failure::Refused,
        Failure::Unavailable,
        Failure::Cancelled,
    ];

    fn name(self) -> &'static str {
        match self {
            Failure::NotLeader => "not_leader",
            Failure::StaleRoute => "stale_route",
            Failure::NotReady => "not_ready",
            Failure::Busy => "busy",
            Failure::DiskFull => "disk_full",
            Failure::Undetermined => "undetermined",
            Failure::Refused => "refused",
            Failure::Unavailable => "unavailable",
            Failure::Cancelled => "cancelled",
        }
    }
}

/// The names of a service's metrics, and the ways in which its requests fail.
#[derive(Clone, Copy, Debug)]
pub struct Service {
    pub requests: &'static str,
    pub errors: &'static str,
    pub duration: &'static str,
    pub failures: &'static [Failure],
}

/// The series of one method.
#[derive(Debug)]
pub struct Method {
    pub name: &'static str,
    duration: Histogram,
    requests: Counter,
    errors: Vec<(Failure, Counter)>,
}

impl Method {
    pub fn new(service: Service, name: &'static str) -> Method {
        let method = ("method", name);
        let errors = service.failures.iter().map(|&failure| {
            (failure, Counter::new(service.errors, &[method, ("reason", failure.name())]))
        });
        Method {
            name,
            duration: Histogram::new(service.duration, &[method]),
            requests: Counter::new(service.requests, &[method]),
            errors: errors.collect(),
        }
    }

    /// Makes the current node export the method's series before its first request.
    pub fn declare(&self) {
        self.requests.declare();
        self.duration.declare();
        self.errors.iter().for_each(|(_, counter)| counter.declare());
    }

    /// Counts a request to the node of `scope` without timing it. Use it where reading the clock would
    /// cost more than serving the request.
    pub fn count(&self, scope: Scope) {
        scope.run(|| self.requests.increment(1));
    }

    /// Begins to time a request to the node of `scope`.
    #[inline]
    pub fn begin(&'static self, scope: Scope) -> Timer {
        Timer { method: self, scope, began: Instant::now(), requests: 1 }
    }
}

/// A request in flight.
#[derive(Debug)]
#[must_use = "a timer that is dropped counts a cancelled request"]
pub struct Timer {
    method: &'static Method,
    scope: Scope,
    began: Instant,
    /// The number of requests that `finish` will count.
    requests: usize,
}

impl Timer {
    /// Sets how many requests the timer covers, because they are served together. With 0 it counts nothing.
    pub fn set_requests(&mut self, requests: usize) {
        self.requests = requests;
    }

    pub fn scope(&self) -> Scope {
        self.scope
    }

    /// Counts the request. Only the first call has an effect.
    #[inline]
    pub fn finish(&mut self, failure: Option<Failure>) {
        let (method, requests) = (self.method, std::mem::take(&mut self.requests));
        if requests == 0 {
            return;
        }
        let seconds = self.began.elapsed().as_secs_f64();
        self.scope.run(|| {
            method.duration.record_many(seconds, requests);
            method.requests.increment(requests as u64);
            if let Some(failure) = failure
                && let Some((_, errors)) = method.errors.iter().find(|(of, _)| *of == failure)
            {
                errors.increment(requests as u64);
            }
        });
    }
}

impl Drop for Timer {
    #[inline]
    fn drop(&mut self) {
        self.finish(Some(Failure::Cancelled));
    }
}

/// The latencies and errors of one service on one node, at one moment.
#[derive(Debug)]
pub struct Snapshot {
    service: Service,
    /// Keyed by name and labels, as the text format writes them.
    counts: HashMap<String, u64>,
}

impl Snapshot {
    /// Reads the node of `scope`. The recorder exposes its values only as text, so this costs about
    /// as much as a scrape.
    pub fn of(service: Service, scope: Scope) -> Snapshot {
        let text = NodeRecorder::with(scope, NodeRecorder::render).unwrap_or_default();
        let counts = text
            .lines()
            .filter(|line| line.starts_with(service.duration) || line.starts_with(service.errors))
            .filter_map(|line| {
                let (series, count) = line.rsplit_once(' ')?;
                Some((series.to_owned(), count.parse::<u64>().ok()?))
            });
        Snapshot { service, counts: counts.collect() }
    }

    /// The latencies of all timed requests of `method`.
    pub fn latencies(&self, method: &Method) -> Distribution {
        let (name, method) = (self.service.duration, method.name);
        let bounds = BUCKET_BOUNDS.iter().map(f64::to_string).chain(["+Inf".to_owned()]);
        let (mut latencies, mut below) = (Distribution::default(), 0);
        for (count, bound) in latencies.counts.iter_mut().zip(bounds) {
            let cumulative =
                self.count(&format!(r#"{name}_bucket{{method="{method}",le="{bound}"}}"#));
            *count = cumulative.saturating_sub(below);
            below = cumulative;
        }
        latencies
    }

    /// How many requests of `method` ended with `failure`.
    pub fn errors(&self, method: &Method, failure: Failure) -> u64 {
        let (name, method, reason) = (self.service.errors, method.name, failure.name());
        self.count(&format!(r#"{name}{{method="{method}",reason="{reason}"}}"#))
    }

    fn count(&self, series: &str) -> u64 {
        self.counts.get(series).copied().unwrap_or(0)
    }
}
