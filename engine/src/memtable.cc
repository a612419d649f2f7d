// RocksDB's skip list with its values out of line, a hash index, and memory that is used again. See
// memtable.rs.

#include <sys/mman.h>

#include <atomic>
#include <cstdint>
#include <cstdlib>
#include <cstring>
#include <memory>
#include <mutex>
#include <new>
#include <string_view>
#include <utility>
#include <vector>

#include "db/lookup_key.h"
#include "memory/arena.h"
#include "options.h"
#include "rocksdb/memtablerep.h"
#include "rocksdb/write_buffer_manager.h"

using namespace ROCKSDB_NAMESPACE;

namespace {

// One huge page.
constexpr size_t kBlockBytes = 2 << 20;
// A larger entry comes from RocksDB's arena, so that little of a block stays unused.
constexpr size_t kMaxPooledBytes = kBlockBytes / 16;
// A smaller entry lies in its node of the skip list.
constexpr size_t kMinOutOfLineBytes = 256;
// The part of a memtable that its hash index takes: a slot for every 256 bytes.
constexpr size_t kHashIndexShare = 32;
constexpr size_t kAlignment = alignof(void*);
constexpr size_t kCacheLineBytes = 64;

// An entry is `length, internal key, length, value`, with lengths as varints. An internal key ends in
// eight bytes of sequence number and type.
constexpr size_t kTrailerBytes = 8;
// In a node whose entry is out of line, this and the entry's address follow the key. No length is
// encoded so.
constexpr char kOutOfLine[] = {'\x80', '\x00'};

Slice InternalKey(const char* entry) {
  const auto length = static_cast<unsigned char>(*entry);
  return length < 0x80 ? Slice(entry + 1, length) : GetLengthPrefixedSlice(entry);
}

std::string_view UserKeyOf(const char* entry) {
  const Slice key = InternalKey(entry);
  return {key.data(), key.size() - kTrailerBytes};
}

// Of two entries for one key, the later has the greater trailer.
uint64_t Trailer(const char* entry) {
  const std::string_view key = UserKeyOf(entry);
  uint64_t trailer = 0;
  for (size_t at = kTrailerBytes; at-- > 0;) {
    trailer = trailer << 8 | static_cast<unsigned char>(key.data()[key.size() + at]);
  }
  return trailer;
}

const char* EntryOf(const char* node) {
  const Slice key = InternalKey(node);
  const char* const behind = key.data() + key.size();
  if (behind[0] != kOutOfLine[0] || behind[1] != kOutOfLine[1]) return node;
  const char* entry;
  std::memcpy(&entry, behind + sizeof kOutOfLine, sizeof entry);
  return entry;
}

// The blocks of one engine. It maps one only when it has no spare one, so it never holds more than the
// memtables once had together.
class Pool {
 public:
  explicit Pool(size_t limit) : limit(std::make_shared<WriteBufferManager>(limit)) {}
  ~Pool() { Unmap(spare_); }

  // Returns null if the system has no memory.
  char* Take() {
    {
      const std::lock_guard lock(mutex_);
      was_used_ = true;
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
};

// Lays allocations side by side, for any number of threads. The first block's worth comes from RocksDB's
// arena, so that a small memtable stays small.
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

  // Without what the arena counts.
  size_t bytes() const { return bytes_.load(std::memory_order_relaxed); }

 private:
  struct Header {
    std::atomic<size_t> used{kCacheLineBytes};
  };

  // Returns whether there is a block after `full`.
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

// The newest entry of each key, without locks. A bucket's slots fill in order and never change their key.
// So an empty slot proves that a key is absent, and a full bucket proves nothing.
class HashIndex {
 public:
  explicit HashIndex(size_t bytes) : bytes_(bytes / kCacheLineBytes * kCacheLineBytes) {
    if (bytes_ == 0) return;
    // The system provides the zeros when they are first touched.
    void* const mapped = mmap(nullptr, bytes_, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANON, -1, 0);
    if (mapped != MAP_FAILED) slots_ = static_cast<Slot*>(mapped);
  }
  HashIndex(const HashIndex&) = delete;
  ~HashIndex() {
    if (slots_) munmap(slots_, bytes_);
  }

  size_t bytes() const { return bytes_; }

  void Add(const char* entry) {
    if (!slots_) return;
    const std::string_view key = UserKeyOf(entry);
    const auto [bucket, tag] = Locate(key);
    const uint64_t address = reinterpret_cast<uintptr_t>(entry);
    if (address & kTagMask) std::abort();
    for (Slot* slot = bucket; slot < bucket + kBucketSlots; ++slot) {
      uint64_t found = slot->load(std::memory_order_acquire);
      while (found == 0 || Holds(found, tag, key)) {
        if (found != 0 && Trailer(Address(found)) > Trailer(entry)) return;
        if (slot->compare_exchange_weak(found, tag | address, std::memory_order_acq_rel)) return;
      }
    }
  }

  // Returns whether the index knows the key's newest entry, which is null if there is none.
  bool Find(std::string_view key, const char** newest) const {
    if (!slots_) return false;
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
    return (slot & kTagMask) == tag && UserKeyOf(Address(slot)) == key;
  }

  std::pair<Slot*, uint64_t> Locate(std::string_view key) const {
    const uint64_t hash = std::hash<std::string_view>{}(key);
    return {slots_ + hash % (bytes_ / kCacheLineBytes) * kBucketSlots, hash & kTagMask};
  }

  const size_t bytes_;
  Slot* slots_ = nullptr;
};

// Shows the entries of an iterator over nodes.
class Entries final : public MemTableRep::Iterator {
 public:
  Entries(Iterator* nodes, bool in_arena) : nodes_(nodes), in_arena_(in_arena) {}
  ~Entries() override { in_arena_ ? nodes_->~Iterator() : delete nodes_; }

  bool Valid() const override { return nodes_->Valid(); }
  const char* key() const override { return EntryOf(nodes_->key()); }
  void Next() override { nodes_->Next(); }
  void Prev() override { nodes_->Prev(); }
  void Seek(const Slice& key, const char* encoded) override { nodes_->Seek(key, encoded); }
  void SeekForPrev(const Slice& key, const char* encoded) override { nodes_->SeekForPrev(key, encoded); }
  void RandomSeek() override { nodes_->RandomSeek(); }
  void SeekToFirst() override { nodes_->SeekToFirst(); }
  void SeekToLast() override { nodes_->SeekToLast(); }

 private:
  Iterator* const nodes_;
  const bool in_arena_;
};

class Memtable final : public MemTableRep {
 public:
  Memtable(std::shared_ptr<Pool> pool, size_t hash_bytes, const KeyComparator& compare,
           Allocator* arena, const SliceTransform* prefixes, Logger* logger)
      : MemTableRep(arena),
        pool_(std::move(pool)),
        tracker_(pool_->limit.get()),
        nodes_(*pool_, *arena, tracker_),
        entries_(*pool_, *arena, tracker_),
        hash_(hash_bytes),
        list_(SkipListFactory().CreateMemTableRep(compare, &nodes_, prefixes, logger)) {}

  // A handle is the skip list's, or one more than the address of an entry that is out of line.
  KeyHandle Allocate(size_t bytes, char** entry) override {
    if (bytes < kMinOutOfLineBytes) return list_->Allocate(bytes, entry);
    *entry = entries_.Allocate(bytes);
    return *entry + 1;
  }

  void Insert(KeyHandle handle) override { InsertKey(handle); }
  void InsertConcurrently(KeyHandle handle) override { InsertKeyConcurrently(handle); }

  bool InsertKey(KeyHandle handle) override {
    return Add(handle, [&](KeyHandle node) { return list_->InsertKey(node); });
  }
  bool InsertKeyWithHint(KeyHandle handle, void** hint) override {
    return Add(handle, [&](KeyHandle node) { return list_->InsertKeyWithHint(node, hint); });
  }
  bool InsertKeyConcurrently(KeyHandle handle) override {
    return Add(handle, [&](KeyHandle node) { return list_->InsertKeyConcurrently(node); });
  }
  bool InsertKeyWithHintConcurrently(KeyHandle handle, void** hint) override {
    return Add(handle,
               [&](KeyHandle node) { return list_->InsertKeyWithHintConcurrently(node, hint); });
  }

  bool Contains(const char* key) const override { return list_->Contains(key); }

  // Passes entries to `visit`, from the newest that the reader may see, for as long as it returns true.
  void Get(const LookupKey& key, void* state, bool (*visit)(void*, const char*)) override {
    const char* const sought = key.memtable_key().data();
    const char* visited = nullptr;
    if (const char* newest; hash_.Find(UserKeyOf(sought), &newest)) {
      if (!newest) return;
      if (Trailer(newest) <= Trailer(sought)) {
        if (!visit(state, newest)) return;
        visited = newest;
      }
    }
    auto visit_node = [&](const char* node) {
      const char* const entry = EntryOf(node);
      return entry == visited || visit(state, entry);
    };
    list_->Get(key, &visit_node, [](void* call, const char* node) {
      return (*static_cast<decltype(visit_node)*>(call))(node);
    });
  }

  uint64_t ApproximateNumEntries(const Slice& start, const Slice& end) override {
    return list_->ApproximateNumEntries(start, end);
  }

  // The hash index counts once the memtable is large enough to have touched it all.
  size_t ApproximateMemoryUsage() override {
    const size_t blocks = nodes_.bytes() + entries_.bytes();
    return blocks == 0 ? 0 : blocks + hash_.bytes();
  }

  void MarkReadOnly() override { tracker_.DoneAllocating(); }

  Iterator* GetIterator(Arena* arena) override {
    void* const place = arena ? arena->AllocateAligned(sizeof(Entries)) : operator new(sizeof(Entries));
    return new (place) Entries(list_->GetIterator(arena), arena != nullptr);
  }

 private:
  template <typename Link>
  bool Add(KeyHandle handle, Link link) {
    const char* entry = static_cast<const char*>(handle);
    if (reinterpret_cast<uintptr_t>(handle) % 2 == 1) {
      entry -= 1;
      const Slice key = InternalKey(entry);
      const size_t key_bytes = key.data() + key.size() - entry;
      char* node;
      handle = list_->Allocate(key_bytes + sizeof kOutOfLine + sizeof entry, &node);
      std::memcpy(node, entry, key_bytes);
      std::memcpy(node + key_bytes, kOutOfLine, sizeof kOutOfLine);
      std::memcpy(node + key_bytes + sizeof kOutOfLine, &entry, sizeof entry);
    }
    if (!link(handle)) return false;
    hash_.Add(entry);
    return true;
  }

  const std::shared_ptr<Pool> pool_;
  AllocTracker tracker_;
  Blocks nodes_;
  Blocks entries_;
  HashIndex hash_;
  const std::unique_ptr<MemTableRep> list_;
};

class Factory final : public MemTableRepFactory {
 public:
  Factory(std::shared_ptr<Pool> pool, size_t hash_bytes) : pool_(std::move(pool)), hash_bytes_(hash_bytes) {}

  const char* Name() const override { return "esker.Memtable"; }
  bool IsInsertConcurrentlySupported() const override { return true; }
  bool CanHandleDuplicatedKey() const override { return true; }

  using MemTableRepFactory::CreateMemTableRep;
  MemTableRep* CreateMemTableRep(const MemTableRep::KeyComparator& compare, Allocator* arena,
                                 const SliceTransform* prefixes, Logger* logger) override {
    return new Memtable(pool_, hash_bytes_, compare, arena, prefixes, logger);
  }

 private:
  const std::shared_ptr<Pool> pool_;
  const size_t hash_bytes_;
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
  family->rep.memtable_factory = std::make_shared<Factory>(memtables->pool, hash_bytes);
}

size_t esker_memtables_trim(const esker_memtables* memtables) { return memtables->pool->Trim(); }

}  // extern "C"
