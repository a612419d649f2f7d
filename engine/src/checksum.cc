// Replaces RocksDB's util/crc32c.cc. See checksum.rs.
//
// This file defines all of that file's functions, so the linker does not pull the original from
// RocksDB's archive. They are weak symbols, so the program still links if it does.

#include "util/crc32c.h"

extern "C" uint32_t esker_crc32c_extend(uint32_t crc, const char* data, size_t bytes);
extern "C" uint32_t esker_crc32c_combine(uint32_t first, uint32_t second, size_t second_bytes);

namespace ROCKSDB_NAMESPACE::crc32c {

// RocksDB writes this into its info log.
[[gnu::weak]] std::string IsFastCrc32Supported() { return "Detected at run time"; }

[[gnu::weak]] uint32_t Extend(uint32_t crc, const char* data, size_t bytes) {
  return esker_crc32c_extend(crc, data, bytes);
}

[[gnu::weak]] uint32_t Crc32cCombine(uint32_t first, uint32_t second, size_t second_bytes) {
  return esker_crc32c_combine(first, second, second_bytes);
}

}  // namespace ROCKSDB_NAMESPACE::crc32c
