//! The `esker` binary: the command line of the library, and an allocator.

use std::process::ExitCode;

use tikv_jemallocator::Jemalloc;

/// RocksDB uses it, too. A store that was under load gives its memory back within seconds.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// Read by the allocator when the process begins. Memory that has not been used for a second goes back
/// to the system. Blocks of a MiB or more share one arena: otherwise each thread's arena would keep its
/// own freed copies of large values, outside the memory budget.
#[unsafe(export_name = "malloc_conf")]
#[allow(non_upper_case_globals, reason = "the allocator looks for this name")]
pub static malloc_conf: Option<&u8> = Some(
    &b"background_thread:true,dirty_decay_ms:1000,muzzy_decay_ms:0,oversize_threshold:1048576\0"[0],
);

fn main() -> ExitCode {
    esker::cli::main()
}
