//! Support for the tests of all crates: a counting allocator in [`heap`], and two environment variables.
//!
//! | variable | effect |
//! |---|---|
//! | `ESKER_TEST_SEED=n` | A seeded test runs this seed only. |
//! | `ESKER_TEST_SCALE=n` | A test multiplies its seeds, rounds or data by `n`. The default is 1. |
//!
//! A malformed value fails the test, so that a typo cannot pass for a larger run.

pub mod heap;

use std::ops::Range;

/// The seed to replay, if one was chosen.
pub fn seed() -> Option<u64> {
    variable("ESKER_TEST_SEED")
}

/// The factor by which a test multiplies its work. It is at least 1.
pub fn scale() -> u64 {
    let scale = variable("ESKER_TEST_SCALE").unwrap_or(1);
    assert!(scale > 0, "ESKER_TEST_SCALE must be at least 1");
    scale
}

/// `count` times the [`scale`].
pub fn scaled(count: usize) -> usize {
    count * scale() as usize
}

/// The seeds to run: the chosen [`seed`], or else the first `count` times the [`scale`].
pub fn seeds(count: u64) -> Range<u64> {
    match seed() {
        Some(seed) => seed..seed + 1,
        None => 0..count * scale(),
    }
}

fn variable(name: &str) -> Option<u64> {
    let value = std::env::var_os(name)?;
    let number = value.to_str().and_then(|text| text.parse().ok());
    Some(number.unwrap_or_else(|| panic!("{name} must be a whole number, not {value:?}")))
}
