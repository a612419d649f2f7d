//! CRC32C for RocksDB, computed by the processor's instruction where there is one.
//!
//! RocksDB uses the instruction only if it was compiled for it, and the crate `crc32c` checks at run
//! time. `checksum.cc` sends RocksDB's calls here, also in a program that embeds the engine.

use crc32c::crc32c_append;

/// One WAL block of zeros.
static ZEROS: [u8; 32 << 10] = [0; 32 << 10];

/// # Safety
/// `data` must point to `bytes` readable bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn esker_crc32c_extend(crc: u32, data: *const u8, bytes: usize) -> u32 {
    if bytes == 0 {
        return crc;
    }
    // Safety: as above.
    crc32c_append(crc, unsafe { std::slice::from_raw_parts(data, bytes) })
}

/// The checksum of two concatenated pieces, computed from the checksum of each.
///
/// RocksDB calls it for every WAL record. The crate's own `combine` multiplies matrices, which is
/// slower than checksumming one zero for each byte of the record.
#[unsafe(no_mangle)]
extern "C" fn esker_crc32c_combine(first: u32, second: u32, second_bytes: usize) -> u32 {
    let rests = (0..second_bytes).step_by(ZEROS.len()).map(|done| second_bytes - done);
    !rests.fold(!first, |crc, rest| crc32c_append(crc, &ZEROS[..rest.min(ZEROS.len())])) ^ second
}

#[cfg(test)]
mod tests {
    use crc32c::crc32c;

    use super::*;

    #[test]
    fn two_checksums_combine_into_that_of_the_whole() {
        let data: Vec<u8> = (0..3 * ZEROS.len()).map(|at| (at % 251) as u8).collect();
        for bytes in [0, 1, 7, 4_096, ZEROS.len(), ZEROS.len() + 1, data.len()] {
            let (first, second) = data.split_at(data.len() - bytes);
            let combined = esker_crc32c_combine(crc32c(first), crc32c(second), bytes);
            assert_eq!(combined, crc32c(&data), "{bytes} bytes in the second piece");
        }
    }

    /// On ARM, a RocksDB that was compiled for the instruction may keep its own.
    #[cfg(target_arch = "x86_64")]
    #[test]
    fn the_linker_has_chosen_these_functions() {
        let directory = tempfile::tempdir().unwrap();
        drop(rocksdb::DB::open_default(directory.path()).unwrap());
        let log = std::fs::read_to_string(directory.path().join("LOG")).unwrap();
        let line = log.lines().find(|line| line.contains("Fast CRC32")).unwrap();
        let advice = "unset ROCKSDB_LIB_DIR, and run scripts/rocksdb.sh again";
        assert!(line.ends_with("Detected at run time"), "{line}: {advice}");
    }
}
