//! The journal of a run: its trace, its event counts and the first violated invariant.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::hash::Hasher as _;
use std::sync::Arc;

use fnv::FnvHasher;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The invariant's name. The shrinker compares it to recognise the same failure.
    pub invariant: &'static str,
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.invariant, self.what)
    }
}

/// The record of one simulation. Clones share it.
#[derive(Clone)]
pub struct Journal(Arc<Mutex<Inner>>);

struct Inner {
    began: Instant,
    /// Whether each line is printed.
    prints_trace: bool,
    /// The hash of all trace lines so far.
    hash: u64,
    violation: Option<Violation>,
    counts: Counts,
}

/// How often each kind of event happened.
pub type Counts = BTreeMap<String, u64>;

impl Journal {
    /// Creates an empty journal. With `prints_trace`, it prints each line.
    pub fn new(began: Instant, prints_trace: bool) -> Journal {
        let counts = Counts::new();
        let inner = Inner { began, prints_trace, hash: 0, violation: None, counts };
        Journal(Arc::new(Mutex::new(inner)))
    }

    pub fn trace(&self, who: impl fmt::Display, what: impl fmt::Display) {
        let mut inner = self.0.lock();
        let at = inner.began.elapsed();
        let line =
            format!("{:>4}.{:03} {:<9} {what}", at.as_secs(), at.subsec_millis(), who.to_string());
        // FNV-1a: the same on every machine.
        let mut hasher = FnvHasher::with_key(inner.hash ^ FnvHasher::default().finish());
        hasher.write(line.as_bytes());
        inner.hash = hasher.finish();
        if inner.prints_trace {
            println!("{line}");
        }
    }

    /// Reports a violation. Only the first one is kept.
    pub fn violated(&self, invariant: &'static str, what: impl Into<String>) {
        let what = what.into();
        self.trace("VIOLATION", format_args!("{invariant}: {what}"));
        self.0.lock().violation.get_or_insert(Violation { invariant, what });
    }

    /// Counts an event. Tests use the counts to check that the simulation exercises what it should.
    pub fn count(&self, what: &str) {
        self.count_times(what, 1);
    }

    pub fn count_times(&self, what: &str, times: u64) {
        *self.0.lock().counts.entry(what.to_owned()).or_default() += times;
    }

    pub fn counts(&self) -> Counts {
        self.0.lock().counts.clone()
    }

    pub fn violation(&self) -> Option<Violation> {
        self.0.lock().violation.clone()
    }

    /// The hash of the trace. Equal traces have equal hashes.
    pub fn hash(&self) -> u64 {
        self.0.lock().hash
    }
}

thread_local! {
    /// The first panic on this thread, in any task.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
    static WATCHED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Records this thread's panics instead of printing them. The runtime would otherwise swallow a
/// task's panic.
pub fn watch_panics() {
    static HOOK: std::sync::Once = std::sync::Once::new();
    HOOK.call_once(|| {
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if !WATCHED.get() {
                return usual(panic);
            }
            PANIC.with_borrow_mut(|first| {
                first.get_or_insert_with(|| panic.to_string());
            });
        }));
    });
    WATCHED.set(true);
    PANIC.with_borrow_mut(Option::take);
}

/// The first panic since [`watch_panics`], if there was one.
pub fn panicked() -> Option<String> {
    PANIC.with_borrow(Clone::clone)
}
