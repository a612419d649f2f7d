// The compaction filter of the log's flushes. See flush_filter.rs.

#include <atomic>
#include <memory>
#include <string>
#include <utility>

#include "options.h"
#include "rocksdb/compaction_filter.h"
#include "rocksdb/db.h"
#include "rocksdb/listener.h"

using namespace ROCKSDB_NAMESPACE;

namespace {

// The first byte of an entry's key, and the length of the key prefix that names its group.
struct Layout {
  char entry_kind;
  size_t prefix_bytes;
};

// Filters one flush, whose keys ascend.
class TruncationFilter final : public CompactionFilter {
 public:
  TruncationFilter(DB& db, Layout layout) : layout_(layout) {
    // Read only the memtables. They include the ones being flushed, and every later deletion.
    ReadOptions memtables;
    memtables.read_tier = kMemtableTier;
    memtables.total_order_seek = true;
    live_.reset(db.NewIterator(memtables));
    live_->Seek({&layout_.entry_kind, 1});
  }

  const char* Name() const override { return "esker.TruncationFilter"; }

  // A deleted entry keeps its key, and only loses its value. If the entry were removed, RocksDB would
  // write a tombstone, assume that it frees an average value, and soon compact the log for it. Skipping
  // a range would lose the tombstones in that range.
  bool Filter(int, const Slice& key, const Slice&, std::string* new_value, bool* is_changed) const override {
    new_value->clear();
    *is_changed = IsDeleted(key);
    return false;
  }

 private:
  bool IsDeleted(const Slice& key) const {
    if (key.size() <= layout_.prefix_bytes || key[0] != layout_.entry_kind) return false;
    const Slice group(key.data(), layout_.prefix_bytes);
    if (group == kept_group_) return false;
    if (live_->Valid() && live_->key().compare(key) < 0) live_->Seek(key);
    const bool is_deleted = live_->Valid() ? live_->key() != key : live_->status().ok();
    if (!is_deleted) kept_group_ = group.ToString();
    return is_deleted;
  }

  const Layout layout_;
  std::unique_ptr<Iterator> live_;
  // Logs are truncated from the front, so the entries that follow a live one are kept without a seek.
  mutable std::string kept_group_;
};

// Captures a pointer to the database, which does not exist yet when its options are built.
class Listener final : public EventListener {
 public:
  const char* Name() const override { return "esker.FlushFilter"; }
  void OnFlushBegin(DB* flushed, const FlushJobInfo&) override { db = flushed; }

  std::atomic<DB*> db{nullptr};
};

class Factory final : public CompactionFilterFactory {
 public:
  Factory(std::shared_ptr<const Listener> listener, Layout layout)
      : listener_(std::move(listener)), layout_(layout) {}

  const char* Name() const override { return "esker.FlushFilter"; }

  bool ShouldFilterTableFileCreation(TableFileCreationReason reason) const override {
    return reason == TableFileCreationReason::kFlush;
  }

  std::unique_ptr<CompactionFilter> CreateCompactionFilter(const CompactionFilter::Context&) override {
    DB* const db = listener_->db;
    return db ? std::make_unique<TruncationFilter>(*db, layout_) : nullptr;
  }

 private:
  const std::shared_ptr<const Listener> listener_;
  const Layout layout_;
};

}  // namespace

extern "C" void esker_install_flush_filter(rocksdb_options_t* database, rocksdb_options_t* family,
                                           uint8_t entry_kind, size_t prefix_bytes) {
  const auto listener = std::make_shared<Listener>();
  database->rep.listeners.push_back(listener);
  family->rep.compaction_filter_factory =
      std::make_shared<Factory>(listener, Layout{static_cast<char>(entry_kind), prefix_bytes});
}
