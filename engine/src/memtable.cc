// A memtable made of a B+ tree, a hash index and recycled memory. See memtable.rs.

#include <sys/mman.h>

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <cstdlib>
#include <memory>
#include <mutex>
#include <new>
#include <span>
#include <string_view>
#include <utility>
#include <vector>

#include "btree.h"
#include "db/lookup_key.h"
#include "lookahead.h"
#include "memory/arena.h"
#include "options.h"
#include "rocksdb/memtablerep.h"
#include "rocksdb/slice_transform.h"
#include "rocksdb/write_buffer_manager.h"
#define XXH_INLINE_ALL
#include "util/xxhash.h"

using namespace ROCKSDB_NAMESPACE;
using esker::BTree;
using esker::Key;
using esker::Lookahead;

namespace {

// One huge page.
constexpr size_t kBlockBytes = 2 << 20;
// A larger entry comes from RocksDB's arena, so that little of a block stays unused.
constexpr size_t kMaxPooledBytes = kBlockBytes / 16;
// The hash index takes one part in this many of a memtable: a slot for every 256 bytes.
constexpr size_t kHashIndexShare = 32;
// The most spare blocks that are mapped before they are needed.
constexpr size_t kMaxPrefaultedBlocks = 4;
// The insert hints of a memtable: a region needs one or two. They take up to 1 MiB, which no budget counts.
constexpr size_t kHintSlots = 128 << 10;
constexpr size_t kPageBytes = 4 << 10;
constexpr size_t kAlignment = alignof(void*);
constexpr size_t kCacheLineBytes = 64;

uint64_t Hash(std::string_view key) { return XXH3_64bits(key.data(), key.size()); }

// The memory blocks of one engine. The pool never holds more than the memtables' peak use, plus the
// prefaulted blocks.
class Pool {
 public:
  explicit Pool(size_t limit) : limit(std::make_shared<WriteBufferManager>(limit)) {}
  ~Pool() { Unmap(spare_); }

  // Returns null if the system has no memory.
  char* Take() {
    {
      const std::lock_guard lock(mutex_);
      was_used_ = true;
      ++taken_;
      if (!spare_.empty()) {
        char* const block = spare_.back();
        spare_.pop_back();
        return block;
      }
    }
    return Map();
  }

  void Give(const std::vector<char*>& blocks) {
    const std::lock_guard lock(mutex_);
    spare_.insert(spare_.end(), blocks.begin(), blocks.end());
  }

  // Maps spare blocks: twice as many as were taken since the last call, up to `kMaxPrefaultedBlocks`.
  // Returns the bytes mapped.
  size_t Prefault() {
    size_t missing;
    {
      const std::lock_guard lock(mutex_);
      const size_t wanted = std::min(2 * std::exchange(taken_, 0), kMaxPrefaultedBlocks);
      missing = wanted - std::min(wanted, spare_.size());
    }
    size_t mapped = 0;
    for (char* block; mapped < missing && (block = Map()); ++mapped) {
      for (size_t at = 0; at < kBlockBytes; at += kPageBytes) block[at] = 0;
      Give({block});
    }
    return mapped * kBlockBytes;
  }

  size_t Trim() {
    std::vector<char*> blocks;
    {
      const std::lock_guard lock(mutex_);
      if (!std::exchange(was_used_, false)) blocks.swap(spare_);
    }
    Unmap(blocks);
    return blocks.size() * kBlockBytes;
  }

  // Bounds the memtables of all families together.
  const std::shared_ptr<WriteBufferManager> limit;

 private:
  static char* Map() {
    void* const mapped =
        mmap(nullptr, 2 * kBlockBytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANON, -1, 0);
    if (mapped == MAP_FAILED) return nullptr;
    // A huge page begins at a multiple of its size.
    const size_t before = -reinterpret_cast<uintptr_t>(mapped) % kBlockBytes;
    char* const block = static_cast<char*>(mapped) + before;
    if (before > 0) munmap(mapped, before);
    munmap(block + kBlockBytes, kBlockBytes - before);
#ifdef MADV_HUGEPAGE
    madvise(block, kBlockBytes, MADV_HUGEPAGE);
#endif
    return block;
  }

  static void Unmap(const std::vector<char*>& blocks) {
    for (char* block : blocks) munmap(block, kBlockBytes);
  }

  std::mutex mutex_;
  std::vector<char*> spare_;
  // Whether a block was taken since the last trim.
  bool was_used_ = false;
  // The blocks that were taken since the last prefault.
  size_t taken_ = 0;
};

// A concurrent bump allocator. The first block's worth comes from RocksDB's arena, so that a small
// memtable stays small.
class Blocks final : public Allocator {
 public:
  Blocks(Pool& pool, Allocator& arena, AllocTracker& tracker)
      : pool_(pool), arena_(arena), tracker_(tracker) {}
  ~Blocks() override { pool_.Give(blocks_); }

  char* Allocate(size_t bytes) override { return AllocateAligned(bytes, 0, nullptr); }

  char* AllocateAligned(size_t bytes, size_t, Logger*) override {
    bytes = (bytes + kAlignment - 1) / kAlignment * kAlignment;
    while (bytes <= kMaxPooledBytes) {
      Header* const block = current_.load(std::memory_order_acquire);
      std::atomic<size_t>& used = block ? block->used : from_arena_;
      const size_t at = used.fetch_add(bytes, std::memory_order_relaxed);
      if (at + bytes <= kBlockBytes) {
        if (!block) break;
        return reinterpret_cast<char*>(block) + at;
      }
      if (!Replace(block)) break;
    }
    return arena_.AllocateAligned(bytes);
  }

  size_t BlockSize() const override { return kBlockBytes; }

  // The bytes in use, apart from those that the arena counts.
  size_t bytes() const { return bytes_.load(std::memory_order_relaxed); }

 private:
  struct Header {
    std::atomic<size_t> used{kCacheLineBytes};
  };

  // Replaces the block `full`, unless another thread has done so. Returns false if there is no memory.
  bool Replace(Header* full) {
    const std::lock_guard lock(mutex_);
    if (current_.load(std::memory_order_relaxed) != full) return true;
    char* const block = pool_.Take();
    if (!block) return false;
    blocks_.push_back(block);
    tracker_.Allocate(kBlockBytes);
    bytes_.fetch_add(kBlockBytes, std::memory_order_relaxed);
    current_.store(new (block) Header, std::memory_order_release);
    return true;
  }

  Pool& pool_;
  Allocator& arena_;
  AllocTracker& tracker_;
  std::atomic<Header*> current_{nullptr};
  std::atomic<size_t> from_arena_{0};
  std::atomic<size_t> bytes_{0};
  std::mutex mutex_;
  std::vector<char*> blocks_;
};

// An array that the operating system zeroes on first touch. It is empty if there is no memory.
template <typename T>
class Zeroed {
 public:
  explicit Zeroed(size_t count) {
    if (count == 0) return;
    void* const mapped = mmap(nullptr, count * sizeof(T), PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANON, -1, 0);
    if (mapped != MAP_FAILED) items_ = {static_cast<T*>(mapped), count};
  }
  Zeroed(const Zeroed&) = delete;
  ~Zeroed() {
    if (!empty()) munmap(items_.data(), items_.size_bytes());
  }

  bool empty() const { return items_.empty(); }
  size_t size() const { return items_.size(); }
  T& operator[](size_t at) const { return items_[at]; }

 private:
  std::span<T> items_;
};

// A lock-free index of each key's newest entry. A bucket's slots fill in order and never change their
// key. So an empty slot proves that a key is absent, and a full bucket proves nothing.
class HashIndex {
 public:
  explicit HashIndex(size_t bytes) : slots_(bytes / kCacheLineBytes * kBucketSlots) {}

  size_t bytes() const { return slots_.size() * sizeof(Slot); }

  // Lets the cache miss of a later `Add` overlap with the work before it.
  void Prefetch(std::string_view key) const {
    if (!slots_.empty()) __builtin_prefetch(Locate(key).first);
  }

  void Add(const char* entry) {
    if (slots_.empty()) return;
    const Key key = Key::Of(entry);
    const auto [bucket, tag] = Locate(key.user);
    const uint64_t address = reinterpret_cast<uintptr_t>(entry);
    if (address & kTagMask) {
      // An allocator that tags its pointers leaves no bits for the hash. The tree answers from now on.
      is_incomplete_.store(true, std::memory_order_release);
      return;
    }
    for (Slot* slot = bucket; slot < bucket + kBucketSlots; ++slot) {
      uint64_t found = slot->load(std::memory_order_acquire);
      while (found == 0 || Holds(found, tag, key.user)) {
        if (found != 0 && Key::Of(Address(found)).sequence > key.sequence) return;
        if (slot->compare_exchange_weak(found, tag | address, std::memory_order_acq_rel)) return;
      }
    }
  }

  // Returns whether the index knows the key's newest entry, which is null if there is none.
  bool Find(std::string_view key, const char** newest) const {
    if (slots_.empty() || is_incomplete_.load(std::memory_order_acquire)) return false;
    const auto [bucket, tag] = Locate(key);
    for (const Slot* slot = bucket; slot < bucket + kBucketSlots; ++slot) {
      const uint64_t found = slot->load(std::memory_order_acquire);
      if (found == 0 || Holds(found, tag, key)) {
        *newest = Address(found);
        return true;
      }
    }
    return false;
  }

 private:
  // An entry's address, with a part of its key's hash in the bits that no address uses.
  using Slot = std::atomic<uint64_t>;
  static constexpr uint64_t kTagMask = uint64_t{0xffff} << 48;
  static constexpr size_t kBucketSlots = kCacheLineBytes / sizeof(Slot);

  static const char* Address(uint64_t slot) { return reinterpret_cast<const char*>(slot & ~kTagMask); }

  static bool Holds(uint64_t slot, uint64_t tag, std::string_view key) {
    return (slot & kTagMask) == tag && Key::Of(Address(slot)).user == key;
  }

  std::pair<Slot*, uint64_t> Locate(std::string_view key) const {
    const uint64_t hash = Hash(key);
    return {&slots_[hash % (slots_.size() / kBucketSlots) * kBucketSlots], hash & kTagMask};
  }

  const Zeroed<Slot> slots_;
  std::atomic<bool> is_incomplete_{false};
};

// An insert hint for each key prefix. A flat table has fewer cache misses than RocksDB's own map of hints.
// Prefixes may share a slot, because the tree checks every hint.
class Hints {
 public:
  explicit Hints(std::shared_ptr<const SliceTransform> prefixes)
      : prefixes_(std::move(prefixes)), slots_(prefixes_ ? kHintSlots : 0) {}

  // Null for a key without a prefix.
  BTree::Hint* Of(Slice key) {
    if (slots_.empty() || !prefixes_->InDomain(key)) return nullptr;
    return &slots_[Hash(prefixes_->Transform(key).ToStringView()) % kHintSlots];
  }

 private:
  const std::shared_ptr<const SliceTransform> prefixes_;
  const Zeroed<BTree::Hint> slots_;
};

class Entries final : public MemTableRep::Iterator {
 public:
  explicit Entries(const BTree& tree) : cursor_(tree) {}

  bool Valid() const override { return cursor_.entry() != nullptr; }
  const char* key() const override { return cursor_.entry(); }
  void Next() override { cursor_.Next(); }
  void Prev() override { cursor_.Prev(); }
  void Seek(const Slice& key, const char* entry) override { cursor_.Seek(Sought(key, entry)); }
  void SeekForPrev(const Slice& key, const char* entry) override { cursor_.SeekForPrev(Sought(key, entry)); }
  void SeekToFirst() override { cursor_.SeekToFirst(); }
  void SeekToLast() override { cursor_.SeekToLast(); }

 private:
  // The key of a seek, which RocksDB passes either as an internal key or as an encoded entry.
  static Key Sought(const Slice& key, const char* entry) { return entry ? Key::Of(entry) : Key(key); }

  BTree::Cursor cursor_;
};

class Memtable final : public MemTableRep {
 public:
  Memtable(std::shared_ptr<Pool> pool, size_t hash_bytes, std::shared_ptr<const SliceTransform> hint_prefixes,
           Allocator* arena)
      : MemTableRep(arena),
        pool_(std::move(pool)),
        tracker_(pool_->limit.get()),
        nodes_(*pool_, *arena, tracker_),
        entries_(*pool_, *arena, tracker_),
        hash_(hash_bytes),
        hints_(std::move(hint_prefixes)),
        tree_(nodes_) {}

  KeyHandle Allocate(size_t bytes, char** entry) override { return *entry = entries_.Allocate(bytes); }

  bool InsertKey(KeyHandle handle) override {
    const char* const entry = static_cast<const char*>(handle);
    const std::string_view key = Key::Of(entry).user;
    BTree::Hint* const prefetched = Lookahead::Next(tree_, key, [&](std::string_view upcoming) {
      hash_.Prefetch(upcoming);
      const BTree::Hint* const hint = hints_.Of(upcoming);
      __builtin_prefetch(hint);
      return hint;
    });
    if (!prefetched) hash_.Prefetch(key);
    // Prefer the prefix's hint, which has followed the inserts since the prefetch.
    BTree::Hint* const of_prefix = hints_.Of(key);
    if (!tree_.Insert(entry, of_prefix ? of_prefix : prefetched)) return false;
    hash_.Add(entry);
    return true;
  }

  void Insert(KeyHandle handle) override { InsertKey(handle); }
  void InsertConcurrently(KeyHandle handle) override { InsertKey(handle); }
  bool InsertKeyConcurrently(KeyHandle handle) override { return InsertKey(handle); }
  bool InsertKeyWithHint(KeyHandle handle, void**) override { return InsertKey(handle); }
  bool InsertKeyWithHintConcurrently(KeyHandle handle, void**) override { return InsertKey(handle); }

  bool Contains(const char* entry) const override {
    BTree::Cursor cursor(tree_);
    cursor.Seek(Key::Of(entry));
    return cursor.entry() && Key::Of(cursor.entry()).Compare(Key::Of(entry)) == 0;
  }

  // Passes entries to `visit`, from the newest that the reader may see, for as long as it returns true.
  void Get(const LookupKey& key, void* state, bool (*visit)(void*, const char*)) override {
    const Key sought(key.internal_key());
    const char* visited = nullptr;
    if (const char* newest; hash_.Find(sought.user, &newest)) {
      if (!newest) return;
      if (Key::Of(newest).sequence <= sought.sequence) {
        if (!visit(state, newest)) return;
        visited = newest;
      }
    }
    BTree::Cursor cursor(tree_);
    cursor.Seek(sought);
    while (cursor.entry() && (cursor.entry() == visited || visit(state, cursor.entry()))) cursor.Next();
  }

  uint64_t ApproximateNumEntries(const Slice& start, const Slice& end) override {
    return tree_.Count(Key(start), Key(end));
  }

  // The hash index counts once the memtable is large enough to have touched it all.
  size_t ApproximateMemoryUsage() override {
    const size_t blocks = nodes_.bytes() + entries_.bytes();
    return blocks == 0 ? 0 : blocks + hash_.bytes();
  }

  void MarkReadOnly() override { tracker_.DoneAllocating(); }

  Iterator* GetIterator(Arena* arena) override {
    void* const place = arena ? arena->AllocateAligned(sizeof(Entries)) : operator new(sizeof(Entries));
    return new (place) Entries(tree_);
  }

 private:
  const std::shared_ptr<Pool> pool_;
  AllocTracker tracker_;
  Blocks nodes_;
  Blocks entries_;
  HashIndex hash_;
  Hints hints_;
  BTree tree_;
};

class Factory final : public MemTableRepFactory {
 public:
  Factory(std::shared_ptr<Pool> pool, size_t hash_bytes, std::shared_ptr<const SliceTransform> hint_prefixes)
      : pool_(std::move(pool)), hash_bytes_(hash_bytes), hint_prefixes_(std::move(hint_prefixes)) {}

  const char* Name() const override { return "esker.Memtable"; }
  bool IsInsertConcurrentlySupported() const override { return true; }
  bool CanHandleDuplicatedKey() const override { return true; }

  using MemTableRepFactory::CreateMemTableRep;
  MemTableRep* CreateMemTableRep(const MemTableRep::KeyComparator&, Allocator* arena, const SliceTransform*,
                                 Logger*) override {
    return new Memtable(pool_, hash_bytes_, hint_prefixes_, arena);
  }

 private:
  const std::shared_ptr<Pool> pool_;
  const size_t hash_bytes_;
  const std::shared_ptr<const SliceTransform> hint_prefixes_;
};

}  // namespace

struct esker_memtables {
  std::shared_ptr<Pool> pool;
};

extern "C" {

esker_memtables* esker_memtables_new(size_t limit) {
  return new esker_memtables{std::make_shared<Pool>(limit)};
}

void esker_memtables_destroy(esker_memtables* memtables) { delete memtables; }

void esker_memtables_limit(const esker_memtables* memtables, rocksdb_options_t* database) {
  database->rep.write_buffer_manager = memtables->pool->limit;
}

void esker_memtables_install(const esker_memtables* memtables, rocksdb_options_t* family, bool hashed) {
  const size_t hash_bytes = hashed ? family->rep.write_buffer_size / kHashIndexShare : 0;
  auto hint_prefixes = std::exchange(family->rep.memtable_insert_with_hint_prefix_extractor, nullptr);
  family->rep.memtable_factory = std::make_shared<Factory>(memtables->pool, hash_bytes, std::move(hint_prefixes));
}

void esker_memtables_look_ahead(esker::Upcoming* keys, size_t count) { Lookahead::Set({keys, count}); }

size_t esker_memtables_prefault(const esker_memtables* memtables) { return memtables->pool->Prefault(); }

size_t esker_memtables_trim(const esker_memtables* memtables) { return memtables->pool->Trim(); }

}  // extern "C"
