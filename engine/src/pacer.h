// The pacer's functions that the file system calls. See pacer.rs.

#pragma once

#include <cstdint>

namespace esker {

// Waits for the pacer if this thread runs a paced compaction, which is about to read `bytes`.
void PaceCompaction(uint64_t bytes);

// Waits for the pacer if this thread runs a paced flush, which has written `bytes`. Returns whether it
// has waited.
bool PaceFlush(uint64_t bytes);

}  // namespace esker
