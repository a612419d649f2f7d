//! The rate, errors and latency of a service's methods.
//!
//! Every request that begins is counted once, when it ends: with its response, or as cancelled when
//! its [`Timer`] is dropped.

use std::time::Instant;

use crate::{Counter, Histogram, Scope};

/// Why a request failed: the label `reason`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// Another store leads. Clients follow the redirect.
    NotLeader,
    /// The client's idea of the region is out of date. Clients look it up again.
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
    /// In the order of their declaration.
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
    /// A counter that the catalog declares as including `duration`.
    pub requests: &'static str,
    pub errors: &'static str,
    pub duration: &'static str,
    pub failures: &'static [Failure],
}

/// The series of one method.
#[derive(Debug)]
pub struct Method {
    pub name: &'static str,
    pub duration: Histogram,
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

    /// Has the registry of the current scope export the method before its first request.
    pub fn declare(&self) {
        self.requests.declare();
        self.duration.declare();
        self.errors.iter().for_each(|(_, counter)| counter.declare());
    }

    /// The counter of each way in which the method fails.
    pub fn errors(&self) -> &[(Failure, Counter)] {
        &self.errors
    }

    /// Counts a request to the node of `scope` that was served in less time than it takes to time it.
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
    /// How many requests are not counted yet.
    requests: usize,
}

impl Timer {
    /// Makes it the timer of so many requests that are served together. With 0 it counts nothing.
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
        method.duration.record_in(self.scope, seconds, requests);
        method.requests.increment_global(requests as u64);
        if let Some(failure) = failure
            && let Some((_, errors)) = method.errors.iter().find(|(of, _)| *of == failure)
        {
            self.scope.run(|| errors.increment(requests as u64));
        }
    }
}

impl Drop for Timer {
    #[inline]
    fn drop(&mut self) {
        self.finish(Some(Failure::Cancelled));
    }
}
