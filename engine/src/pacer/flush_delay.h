// The delay of a full memtable's flush until the next memtable is full. See flush_filter.rs.

#pragma once

#include <atomic>
#include <chrono>
#include <thread>

#include "rocksdb/db.h"

namespace esker {

class FlushDelay {
  using DB = ROCKSDB_NAMESPACE::DB;

 public:
  static bool HasTwoFullMemtables(DB& db) {
    uint64_t full = 0;
    return !db.GetIntProperty(DB::Properties::kNumImmutableMemTable, &full) || full >= 2;
  }

  // Waits on the flush's thread, at most while `is_wanted()`.
  template <typename IsWanted>
  void Wait(DB& db, IsWanted is_wanted) const {
    const uint64_t interruptions = interruptions_;
    const auto deadline = std::chrono::steady_clock::now() + kMaxDelay;
    while (is_wanted() && !HasTwoFullMemtables(db) && interruptions == interruptions_ &&
           std::chrono::steady_clock::now() < deadline) {
      std::this_thread::sleep_for(kStep);
    }
  }

  // Ends the present delay, if there is one.
  void Interrupt() { ++interruptions_; }

  void OnCompacted(DB& db, uint64_t input_bytes) {
    if (input_bytes >= kMaxPinnedMemtables * db.GetOptions().write_buffer_size) Interrupt();
  }

 private:
  // A delayed flush checks every `kStep` whether it should begin, and begins after `kMaxDelay` at the
  // latest.
  static constexpr std::chrono::milliseconds kStep{25};
  static constexpr std::chrono::seconds kMaxDelay{60};
  // A flush pins the files that existed when it was scheduled. So its delay ends once compactions have
  // replaced files of this many memtables' size.
  static constexpr uint64_t kMaxPinnedMemtables = 2;

  std::atomic<uint64_t> interruptions_{0};
};

}  // namespace esker
