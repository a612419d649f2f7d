// The keys that a thread's write is about to insert. See lookahead.rs.
//
// RocksDB gives a memtable one entry at a time, and each insert waits for several cache misses in a row. With the
// next keys at hand, their misses overlap. The outcome is only a hint, which the tree checks.

#pragma once

#include <algorithm>
#include <array>
#include <span>
#include <string_view>

#include "btree.h"

namespace esker {

// Mirrors `Upcoming` in lookahead.rs.
struct Upcoming {
  std::string_view key() const { return {key_data, key_bytes}; }

  const char* key_data;
  uint32_t key_bytes;
  uint32_t family;
  // The tree in which the key was prefetched, or null before that.
  const BTree* tree;
  BTree::Hint leaf;
};
static_assert(sizeof(Upcoming) == 8 + 3 * sizeof(void*));

class Lookahead {
  // About the number of cache misses that a core can have in flight.
  static constexpr size_t kMaxProbes = 16;
  // How far to look ahead for the keys of one family, which are interleaved with those of others.
  static constexpr size_t kWindow = 4 * kMaxProbes;

 public:
  static void Set(std::span<Upcoming> keys) { upcoming_ = keys; }

  // Returns a hint for the insert of `key`. Returns null unless it is the next expected key and was
  // prefetched in this tree, because a thread may insert other threads' batches. `prepare` is called
  // for each prefetched key, and may return a hint.
  template <typename Prepare>
  static BTree::Hint* Next(const BTree& tree, std::string_view key, Prepare prepare) {
    if (upcoming_.empty() || upcoming_.front().key() != key) return nullptr;
    Upcoming& next = upcoming_.front();
    if (!next.tree) Prefetch(tree, next.family, prepare);
    upcoming_ = upcoming_.subspan(1);
    return next.tree == &tree ? &next.leaf : nullptr;
  }

 private:
  template <typename Prepare>
  static void Prefetch(const BTree& tree, uint32_t family, Prepare prepare) {
    std::array<BTree::Probe, kMaxProbes> probes;
    std::array<const BTree::Hint*, kMaxProbes> known;
    size_t count = 0;
    for (Upcoming& one : upcoming_.first(std::min(upcoming_.size(), kWindow))) {
      if (one.family != family || one.tree) continue;
      one.tree = &tree;
      probes[count] = {one.key(), &one.leaf};
      known[count] = prepare(one.key());
      if (++count == kMaxProbes) break;
    }
    for (size_t at = 0; at < count; ++at) {
      if (known[at]) *probes[at].hint = *known[at];
    }
    tree.Prefetch(probes, count);
  }

  static inline constinit thread_local std::span<Upcoming> upcoming_;
};

}  // namespace esker
