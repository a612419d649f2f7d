//! The `esker` binary: the command line of the library, an allocator, and a checksum.

use std::process::ExitCode;

use tikv_jemallocator::Jemalloc;

/// RocksDB uses it, too. A store that was under load gives its memory back within seconds.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// Read by the allocator when the process begins. Memory that has not been used for a second goes back
/// to the system.
#[unsafe(export_name = "malloc_conf")]
#[allow(non_upper_case_globals, reason = "the allocator looks for this name")]
pub static malloc_conf: Option<&u8> =
    Some(&b"background_thread:true,dirty_decay_ms:1000,muzzy_decay_ms:0\0"[0]);

/// The linker sends RocksDB's calls of its CRC-32C here: see `build.rs`. RocksDB uses the processor's
/// instruction only if it was compiled for it, and this crate checks at run time.
///
/// # Safety
/// So many bytes are at `data`.
#[unsafe(export_name = "__wrap__ZN7rocksdb6crc32c6ExtendEjPKcm")]
pub unsafe extern "C" fn extend_crc32c(crc: u32, data: *const u8, bytes: usize) -> u32 {
    if bytes == 0 {
        return crc;
    }
    // Safety: as above.
    crc32c::crc32c_append(crc, unsafe { std::slice::from_raw_parts(data, bytes) })
}

fn main() -> ExitCode {
    esker::cli::main()
}
