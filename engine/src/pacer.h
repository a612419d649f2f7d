// What the file system needs of the compaction pacer. See pacer.rs.

#pragma once

#include <atomic>
#include <cstdint>

namespace esker {

// Waits for the pacer if this thread runs a paced compaction, which is about to read `bytes`.
void PaceCompaction(uint64_t bytes, const std::atomic<uint64_t>& wal_bytes);

}  // namespace esker
