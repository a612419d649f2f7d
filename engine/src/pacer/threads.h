// The background threads of one engine.

#pragma once

#include <atomic>

#include "rocksdb/env.h"

namespace esker {

using ROCKSDB_NAMESPACE::Env;

// An engine's share of one of RocksDB's thread pools. All engines of a process share the pools, and
// RocksDB creates only as many threads as one engine may use. A paced job sleeps on its thread, so each
// engine adds its own threads in order not to delay the others.
template <Env::Priority kPool>
class Threads {
 public:
  Threads(Env& env, int count) : count_(count) { env.IncBackgroundThreadsIfNeeded(all_ += count, kPool); }
  Threads(const Threads&) = delete;
  Threads& operator=(const Threads&) = delete;
  ~Threads() { all_ -= count_; }

 private:
  static inline std::atomic<int> all_{0};
  const int count_;
};

}  // namespace esker
