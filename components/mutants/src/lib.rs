//! Deliberate bugs, which prove that the simulators can find bugs.
//!
//! [`bug!`] marks the place of one in production code, and a reader can skip that statement. It is
//! dead code unless the feature `switch` is on, which only the simulators' own tests do. With the
//! feature, a thread has the one bug that it passed to `plant`, or none. `make test-mutants` plants
//! each bug in turn, and fails unless a simulator finds it.
//!
//! ```
//! use esker_mutants::bug;
//!
//! let sync = true;
//! bug!(SkipLogSync, sync = false);
//! assert!(sync);
//!
//! if bug!(SendVoteBeforeSync) {
//!     unreachable!("no bug is planted");
//! }
//! ```

mod bugs;

pub use bugs::Bug;

/// `bug!(Name)` is true where the bug is planted. `bug!(Name, variable = value);` then shadows the
/// variable with the wrong value.
#[macro_export]
macro_rules! bug {
    ($bug:ident) => {
        $crate::is_planted($crate::Bug::$bug)
    };
    ($bug:ident, $variable:ident = $wrong:expr) => {
        let $variable = if $crate::bug!($bug) { $wrong } else { $variable };
    };
}

/// Whether this thread has the bug: never, in this build.
#[cfg(not(feature = "switch"))]
#[inline(always)]
#[must_use]
pub const fn is_planted(_: Bug) -> bool {
    false
}

/// Whether this thread has any bug: never, in this build.
#[cfg(not(feature = "switch"))]
#[inline(always)]
#[must_use]
pub const fn is_any_planted() -> bool {
    false
}

#[cfg(feature = "switch")]
thread_local! {
    static PLANTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

/// Whether this thread has the bug.
#[cfg(feature = "switch")]
#[inline]
#[must_use]
pub fn is_planted(bug: Bug) -> bool {
    PLANTED.get() == Some(bug)
}

/// Whether this thread has any bug.
#[cfg(feature = "switch")]
#[inline]
#[must_use]
pub fn is_any_planted() -> bool {
    PLANTED.get().is_some()
}

/// Gives all code on this thread the bug, or none.
#[cfg(feature = "switch")]
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}
