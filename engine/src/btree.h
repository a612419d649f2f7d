// A concurrent B+ tree with optimistic lock coupling, which orders a memtable's entries.
//
// A skip list misses the processor's cache at most steps. Here a node has, beside each entry's address, the
// eight bytes of its key that follow the node's common prefix: the key's head. So a search reads few entries.
//
// A writer locks the nodes that it changes. A reader takes no lock, but waits while a node is locked. It retries
// if the node's version has changed during its read. That is safe because nothing is ever removed or freed, and
// because a slot is written before the count that covers it. A prefetch neither waits nor retries.

#pragma once

#include <algorithm>
#include <array>
#include <atomic>
#include <bit>
#include <cstdint>
#include <cstring>
#include <new>
#include <string_view>
#include <thread>
#include <utility>

#include "memory/allocator.h"
#include "rocksdb/memtablerep.h"

namespace esker {

// RocksDB's order with the bytewise comparator: by user key, and the latest version first.
struct Key {
  // An internal key ends in a sequence number and a type.
  static constexpr size_t kTrailerBytes = 8;

  explicit Key(ROCKSDB_NAMESPACE::Slice internal) : user(internal.data(), internal.size() - kTrailerBytes) {
    std::memcpy(&sequence, user.data() + user.size(), kTrailerBytes);
    sequence = (std::endian::native == std::endian::little ? sequence : __builtin_bswap64(sequence)) >> 8;
  }

  // The key that sorts before every version of the user key.
  static Key Latest(std::string_view user) { return Key(user, UINT64_MAX); }

  // An entry is `length, internal key, length, value`, with lengths as varints.
  static Key Of(const char* entry) {
    const auto length = static_cast<unsigned char>(*entry);
    using namespace ROCKSDB_NAMESPACE;
    return Key(length < 0x80 ? Slice(entry + 1, length) : GetLengthPrefixedSlice(entry));
  }

  int Compare(const Key& other) const {
    const int order = user.compare(other.user);
    return order != 0 ? order : (sequence < other.sequence) - (sequence > other.sequence);
  }

  // The eight bytes that follow `prefix`, as a number. Among keys with the same prefix, heads sort as
  // the keys do, though different keys may have equal heads.
  uint64_t Head(size_t prefix) const {
    uint64_t head = 0;
    if (prefix + sizeof head <= user.size()) {
      std::memcpy(&head, user.data() + prefix, sizeof head);
      return std::endian::native == std::endian::little ? __builtin_bswap64(head) : head;
    }
    for (size_t at = prefix; at < prefix + sizeof head; ++at) {
      head = head << 8 | (at < user.size() ? static_cast<unsigned char>(user[at]) : 0);
    }
    return head;
  }

  std::string_view user;
  uint64_t sequence;

 private:
  Key(std::string_view user, uint64_t sequence) : user(user), sequence(sequence) {}
};

class BTree {
  static constexpr size_t kSlots = 32;
  static constexpr size_t kCacheLineBytes = 64;
  static constexpr size_t kSampledChildren = 4;
  static constexpr size_t kPrefetchedEntryBytes = 40;

  // A field that may be read during a write. Its memory orderings keep each access between the
  // surrounding accesses to the node's version.
  template <typename T>
  class Shared {
   public:
    operator T() const { return value_.load(std::memory_order_acquire); }
    void operator=(T value) { value_.store(value, std::memory_order_release); }
    void operator=(const Shared& other) { *this = T{other}; }

   private:
    std::atomic<T> value_{};
  };

  // An entry begins anywhere in a cache line, so its key often ends in the next one. `entry` may be null.
  static void PrefetchEntry(const char* entry) {
    __builtin_prefetch(entry);
    __builtin_prefetch(reinterpret_cast<const char*>(reinterpret_cast<uintptr_t>(entry) + kPrefetchedEntryBytes - 1));
  }

  // A half-open range of slots.
  using Slots = std::pair<size_t, size_t>;

  struct Inner;

  // A node covers the keys from `lower` up to `upper`. Each bound is the first entry of a leaf, or null
  // if there is no bound.
  struct Node {
    explicit Node(bool is_leaf) : is_leaf(is_leaf) {}

    Shared<Node*>* children() { return static_cast<Inner*>(this)->nodes; }

    void Prefetch() const {
      for (size_t line = 0; line < sizeof(Node); line += kCacheLineBytes) {
        __builtin_prefetch(reinterpret_cast<const char*>(this) + line);
      }
    }

    // The slots whose head equals that of `key`.
    Slots EqualHeads(const Key& key) const {
      const uint64_t head = key.Head(prefix);
      const size_t end = count;
      // Ascending keys are inserted along the right edge. Its nodes have no common prefix, so their
      // heads are often all equal.
      if (end > 0 && heads[0] == head && heads[end - 1] == head) return {0, end};
      const size_t low = Partition(0, end, [&](uint64_t other) { return other < head; });
      if (low == end || heads[low] != head) return {low, low};
      return {low, Partition(low + 1, end, [&](uint64_t other) { return other == head; })};
    }

    // The first slot in `[low, end)` whose head fails `is_before`, found by a branchless binary search.
    template <typename IsBefore>
    size_t Partition(size_t low, size_t end, IsBefore is_before) const {
      if (low == end) return low;
      for (size_t left = end - low; left > 1; left -= left / 2) {
        low += -size_t{is_before(heads[low + left / 2 - 1])} & left / 2;
      }
      return low + is_before(heads[low]);
    }

    // The number of entries below `key`. With `or_equal`, an equal entry counts too.
    size_t Rank(const Key& key, bool or_equal) const { return Rank(key, or_equal, EqualHeads(key)); }

    size_t Rank(const Key& key, bool or_equal, Slots equal_heads) const {
      auto [low, high] = equal_heads;
      const auto is_before = [&](size_t at) { return Key::Of(entries[at]).Compare(key) < or_equal; };
      if (low == high) return low;
      // Among equal heads, a new version comes first and an appended key last.
      __builtin_prefetch(entries[high - 1]);
      if (!is_before(low)) return low;
      if (++low == high || is_before(high - 1)) return high;
      for (--high; low < high;) {
        const size_t middle = (low + high) / 2;
        is_before(middle) ? low = middle + 1 : high = middle;
      }
      return low;
    }

    // In an inner node, `child` has the keys from `entry` on.
    void Insert(size_t rank, const char* entry, Node* child) {
      const size_t end = count;
      for (size_t at = end; at > rank; --at) {
        heads[at] = heads[at - 1];
        entries[at] = entries[at - 1];
        if (child) children()[at + 1] = children()[at];
      }
      heads[rank] = Key::Of(entry).Head(prefix);
      entries[rank] = entry;
      if (child) children()[rank + 1] = child;
      count = end + 1;
    }

    // Moves the upper half of a full node into an empty one, and returns the bound between them.
    const char* SplitInto(Node& right) {
      const char* const separator = entries[kSlots / 2];
      const size_t first = kSlots / 2 + !is_leaf;
      for (size_t at = first; at < kSlots; ++at) {
        right.heads[at - first] = heads[at];
        right.entries[at - first] = entries[at];
      }
      for (size_t at = first; !is_leaf && at <= kSlots; ++at) right.children()[at - first] = children()[at];
      right.count = kSlots - first;
      right.prefix = prefix;
      right.Narrow(separator, upper);
      count = kSlots / 2;
      Narrow(lower, separator);
      return separator;
    }

    void Narrow(const char* from, const char* to) {
      lower = from;
      upper = to;
      if (!from || !to) return;
      const std::string_view first = Key::Of(from).user, last = Key::Of(to).user;
      const size_t common = std::mismatch(first.begin(), first.end(), last.begin(), last.end()).first - first.begin();
      if (common == prefix) return;
      prefix = common;
      for (size_t at = 0; at < count; ++at) PrefetchEntry(entries[at]);
      for (size_t at = 0; at < count; ++at) heads[at] = Key::Of(entries[at]).Head(common);
    }

    // Odd while the node is locked.
    std::atomic<uint64_t> version{0};
    const bool is_leaf;
    Shared<uint8_t> count;
    // The length of the common prefix of both bounds' user keys, which every key in the node shares.
    Shared<uint32_t> prefix;
    Shared<const char*> lower, upper;
    Shared<uint64_t> heads[kSlots];
    Shared<const char*> entries[kSlots];
  };

  struct Inner : Node {
    Inner() : Node(false) {}
    Shared<Node*> nodes[kSlots + 1];
  };

  // A slot in a node, with the version at which the node was read.
  struct Position {
    bool IsCurrent() const { return node->version.load(std::memory_order_acquire) == version; }

    bool TryLock() const {
      uint64_t expected = version;
      return node->version.compare_exchange_strong(expected, version + 1, std::memory_order_acq_rel);
    }

    void Unlock() const { node->version.store(version + 2, std::memory_order_release); }

    Node* node = nullptr;
    uint64_t version = 0;
    size_t rank = 0;
  };

  struct Path {
    Position parent, last;
  };

 public:
  // The leaf that an insert tries first: that of an earlier insert or prefetch, or null.
  using Hint = Shared<Node*>;

  explicit BTree(ROCKSDB_NAMESPACE::Allocator& allocator) : allocator_(allocator) { root_ = NewNode(true); }

  // Returns false, and adds nothing, if an entry has the same key. `hint` may be null.
  bool Insert(const char* entry, Hint* hint) {
    const Key key = Key::Of(entry);
    Node* const hinted = hint ? static_cast<Node*>(*hint) : nullptr;
    Position at = hinted ? PlaceIn(*hinted, key) : Position{};
    while (!at.node || !at.TryLock()) {
      const Path path = Descend([&](const Node& node) { return node.Rank(key, true); }, true);
      const bool is_full = path.last.node->count == kSlots;
      if (is_full) Split(path);
      at = is_full ? Position{} : path.last;
    }
    Node& leaf = *at.node;
    const bool is_new = at.rank == 0 || leaf.heads[at.rank - 1] != key.Head(leaf.prefix) ||
                        Key::Of(leaf.entries[at.rank - 1]).Compare(key) != 0;
    if (is_new) leaf.Insert(at.rank, entry, nullptr);
    at.Unlock();
    if (hint) *hint = &leaf;
    return is_new;
  }

  // A user key that is about to be inserted, and its hint.
  struct Probe {
    std::string_view key;
    Hint* hint;
  };

  // Gives each null hint the key's leaf, and prefetches what the inserts will read. All keys descend a level at
  // a time, so their cache misses overlap. It checks no version, because `Insert` checks every hint.
  template <size_t kMaxProbes>
  void Prefetch(const std::array<Probe, kMaxProbes>& probes, size_t count) const {
    std::array<Node*, kMaxProbes> nodes;
    for (size_t at = 0; at < count; ++at) {
      Node* const hinted = *probes[at].hint;
      if (hinted) hinted->Prefetch();
      nodes[at] = hinted ? hinted : static_cast<Node*>(root_);
    }
    std::array<Slots, kMaxProbes> equal_heads;
    for (bool descends = true; std::exchange(descends, false);) {
      for (size_t at = 0; at < count; ++at) {
        Node& node = *nodes[at];
        if (node.is_leaf) continue;
        const auto [low, high] = equal_heads[at] = node.EqualHeads(Key::Latest(probes[at].key));
        __builtin_prefetch(&node.children()[low]);
        if (low < high) PrefetchEntry(node.entries[low]);
      }
      for (size_t at = 0; at < count; ++at) {
        Node*& node = nodes[at];
        if (node->is_leaf) continue;
        node = node->children()[node->Rank(Key::Latest(probes[at].key), true, equal_heads[at])];
        node->Prefetch();
        descends = true;
      }
    }
    for (size_t at = 0; at < count; ++at) {
      Node& leaf = *nodes[at];
      *probes[at].hint = &leaf;
      PrefetchEntry(leaf.lower);
      PrefetchEntry(leaf.upper);
      const auto [low, high] = leaf.EqualHeads(Key::Latest(probes[at].key));
      if (low < high) PrefetchEntry(leaf.entries[low]);
      if (low + 1 < high) PrefetchEntry(leaf.entries[high - 1]);
    }
  }

  // Estimates the number of entries from `from` up to `to`.
  uint64_t Count(const Key& from, const Key& to) const {
    return from.Compare(to) < 0 ? CountIn(*static_cast<Node*>(root_), &from, &to) : 0;
  }

  // A cursor over the tree. Each move sees at least the entries that were inserted before the move.
  class Cursor {
   public:
    explicit Cursor(const BTree& tree) : tree_(tree) {}

    // Null beyond either end.
    const char* entry() const { return entry_; }

    void Seek(const Key& key) {
      FindForward([&](const Node& node) { return node.Rank(key, false); });
    }
    void SeekForPrev(const Key& key) {
      FindBackward([&](const Node& node) { return node.Rank(key, true); });
    }
    void SeekToFirst() {
      FindForward([](const Node&) { return size_t{0}; });
    }
    void SeekToLast() {
      FindBackward([](const Node& node) { return size_t{node.count}; });
    }

    void Next() {
      if (MoveTo(at_.rank + 1)) return Prefetch(at_.rank + kPrefetchSlots);
      FindForward([key = Key::Of(entry_)](const Node& node) { return node.Rank(key, true); });
      for (size_t ahead = 1; ahead <= kPrefetchSlots; ++ahead) Prefetch(at_.rank + ahead);
    }

    void Prev() {
      if (at_.rank > 0 && MoveTo(at_.rank - 1)) return;
      FindBackward([key = Key::Of(entry_)](const Node& node) { return node.Rank(key, false); });
    }

   private:
    static constexpr size_t kPrefetchSlots = 4;

    // The entry that follows a leaf's last one is the leaf's upper bound.
    bool MoveTo(size_t rank) {
      const Node& leaf = *at_.node;
      const size_t count = leaf.count;
      if (rank > count) return false;
      const char* const found = rank < count ? leaf.entries[rank] : leaf.upper;
      if (!at_.IsCurrent()) return false;
      entry_ = found;
      at_.rank = rank;
      return true;
    }

    void Prefetch(size_t rank) const {
      if (rank < kSlots) PrefetchEntry(at_.node->entries[rank]);
    }

    template <typename Rank>
    void FindForward(Rank rank) {
      do at_ = tree_.Descend(rank, false).last;
      while (!MoveTo(at_.rank));
    }

    // A leaf contains its own lower bound, so only the first leaf can lack an entry before the rank.
    template <typename Rank>
    void FindBackward(Rank rank) {
      entry_ = nullptr;
      do at_ = tree_.Descend(rank, false).last;
      while (!(at_.rank > 0 ? MoveTo(at_.rank - 1) : at_.IsCurrent()));
    }

    const BTree& tree_;
    Position at_;
    const char* entry_ = nullptr;
  };

 private:
  Node* NewNode(bool is_leaf) {
    void* const place = allocator_.AllocateAligned(is_leaf ? sizeof(Node) : sizeof(Inner));
    return is_leaf ? new (place) Node(true) : new (place) Inner;
  }

  // The position of `key` in `leaf`. Its node is null unless the leaf covers the key and has a free
  // slot.
  static Position PlaceIn(Node& leaf, const Key& key) {
    leaf.Prefetch();
    const uint64_t version = leaf.version.load(std::memory_order_acquire);
    const char *const lower = leaf.lower, *const upper = leaf.upper;
    __builtin_prefetch(upper);
    const bool fits = version % 2 == 0 && leaf.count < kSlots && (!lower || Key::Of(lower).Compare(key) <= 0) &&
                      (!upper || key.Compare(Key::Of(upper)) < 0);
    return fits ? Position{&leaf, version, leaf.Rank(key, true)} : Position{};
  }

  // Descends to a leaf, choosing each child by `rank`. With `stops_at_full`, it stops at the first full
  // node. The caller checks the version of the node that is returned.
  template <typename Rank>
  Path Descend(Rank rank, bool stops_at_full) const {
    Position parent;
    for (Node* node = root_;;) {
      const uint64_t version = node->version.load(std::memory_order_acquire);
      if (version % 2 == 1) {
        std::this_thread::yield();
      } else if (parent.node ? !parent.IsCurrent() : node != root_) {
        parent = {};
        node = root_;
      } else {
        const Position at{node, version, rank(*node)};
        if (node->is_leaf || (stops_at_full && node->count == kSlots)) return {parent, at};
        parent = at;
        node = node->children()[at.rank];
        node->Prefetch();
      }
    }
  }

  // Splits a full node, unless it or its parent has changed.
  void Split(const Path& path) {
    const auto& [parent, full] = path;
    // Allocate before locking, because touching fresh memory can be slow. Losing the race wastes the
    // nodes.
    Node* const right = NewNode(full.node->is_leaf);
    Node* const above = parent.node ? parent.node : NewNode(false);
    if (parent.node && !parent.TryLock()) return;
    if (full.TryLock()) {
      if (!parent.node) above->children()[0] = full.node;
      above->Insert(parent.rank, full.node->SplitInto(*right), right);
      if (!parent.node) root_ = above;
      full.Unlock();
    }
    if (parent.node) parent.Unlock();
  }

  // Estimates the entries in a subtree by sampling the children between the first and the last. A bound
  // is null if it lies outside the node.
  static uint64_t CountIn(Node& node, const Key* from, const Key* to) {
    const size_t first = from ? node.Rank(*from, false) : 0;
    const size_t last = std::max(first, to ? node.Rank(*to, false) : size_t{node.count});
    if (node.is_leaf) return last - first;
    const auto count = [&](size_t at) {
      return CountIn(*static_cast<Node*>(node.children()[at]), at == first ? from : nullptr, at == last ? to : nullptr);
    };
    if (first == last) return count(first);
    const size_t between = last - first - 1, samples = std::min(between, kSampledChildren);
    uint64_t sampled = 0;
    for (size_t at = 0; at < samples; ++at) sampled += count(first + 1 + at * between / samples);
    return count(first) + count(last) + (samples == 0 ? 0 : sampled * between / samples);
  }

  ROCKSDB_NAMESPACE::Allocator& allocator_;
  Shared<Node*> root_;
};

}  // namespace esker
