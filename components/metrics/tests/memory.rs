//! The memory of a registry. The allocator's counters belong to the process, so there is one test.

use std::time::{Duration, Instant};

use esker_metrics::{Registry, histogram};
use esker_testing::heap;

#[global_allocator]
static ALLOCATOR: heap::Counting = &heap::INSTRUMENTED_SYSTEM;

#[test]
fn measurements_do_not_accumulate_when_nobody_scrapes() {
    const MAX_GROWTH_BYTES: usize = 1 << 20;
    let registry = Registry::new().expect("a thread");
    let (scope, before) = (registry.scope(), heap::held_bytes());
    let growth = || heap::held_bytes().saturating_sub(before);
    let writes = histogram!("esker_log_write_duration_seconds");

    scope.run(|| writes.record_many(0.001, 1_000_000));
    let deadline = Instant::now() + Duration::from_secs(60);
    while growth() > MAX_GROWTH_BYTES {
        assert!(Instant::now() < deadline, "{} bytes are held", growth());
        std::thread::sleep(Duration::from_millis(20));
    }

    // A client can outlive its node, and still record in the node's scope.
    drop(registry);
    scope.run(|| writes.record_many(0.001, 1_000_000));
    assert!(growth() <= MAX_GROWTH_BYTES, "{} bytes are held", growth());
}
