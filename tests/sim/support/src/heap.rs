//! Heap counters for tests of memory use. A test binary enables them with:
//!
//! ```text
//! #[global_allocator]
//! static ALLOCATOR: heap::Counting = &heap::INSTRUMENTED_SYSTEM;
//! ```
//!
//! The counters cover the whole process, so such a binary must not run tests in parallel.

pub use stats_alloc::INSTRUMENTED_SYSTEM;

/// The type of the counting allocator.
pub type Counting = &'static stats_alloc::StatsAlloc<std::alloc::System>;

/// The bytes that are allocated now.
pub fn held_bytes() -> usize {
    let stats = INSTRUMENTED_SYSTEM.stats();
    stats.bytes_allocated.saturating_sub(stats.bytes_deallocated)
}

/// The number of allocations and reallocations so far.
pub fn allocations() -> usize {
    let stats = INSTRUMENTED_SYSTEM.stats();
    stats.allocations + stats.reallocations
}
