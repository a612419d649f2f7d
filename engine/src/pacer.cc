// Tells pacer.rs an engine's compaction debt, what its compactions read, and what its flushes write.

#include "pacer.h"

#include <chrono>
#include <memory>
#include <thread>
#include <utility>

#include "options.h"
#include "rocksdb/db.h"
#include "rocksdb/listener.h"

using namespace ROCKSDB_NAMESPACE;

// As pacer.rs has it.
struct esker_pacer_calls {
  const void* pacer;
  void (*set_debt)(const void* pacer, uint64_t debt, bool is_stalled);
  uint64_t (*compaction_pause)(const void* pacer, uint64_t bytes);
  void (*begin_flush)(const void* pacer);
  uint64_t (*flush_pause)(const void* pacer, uint64_t bytes);
  void (*forget)(const void* pacer);
};

namespace {

class Listener;

// Set while this thread runs a paced compaction or flush. RocksDB does not report the end of one that fails
// or that a close interrupts, so these may outlive the listener.
thread_local std::weak_ptr<const Listener> compacting, flushing;

bool Sleep(uint64_t micros) {
  std::this_thread::sleep_for(std::chrono::microseconds(micros));
  return micros > 0;
}

class Listener final : public EventListener, public std::enable_shared_from_this<Listener> {
 public:
  explicit Listener(const esker_pacer_calls& calls) : calls_(calls) {}
  Listener(const Listener&) = delete;
  Listener& operator=(const Listener&) = delete;
  ~Listener() override { calls_.forget(calls_.pacer); }

  const char* Name() const override { return "esker.Pacer"; }

  void OnCompactionBegin(DB* db, const CompactionJobInfo&) override { ReportDebt(db); }
  void OnCompactionCompleted(DB* db, const CompactionJobInfo&) override { ReportDebt(db); }
  void OnExternalFileIngested(DB* db, const ExternalFileIngestionInfo&) override { ReportDebt(db); }

  // Something waits for a flush that has any other reason.
  void OnFlushBegin(DB*, const FlushJobInfo& job) override {
    flushing.reset();
    if (job.flush_reason != FlushReason::kWriteBufferFull) return;
    flushing = weak_from_this();
    calls_.begin_flush(calls_.pacer);
  }

  void OnFlushCompleted(DB* db, const FlushJobInfo&) override {
    flushing.reset();
    ReportDebt(db);
  }

  // Compactions for any other reason are not in the debt.
  void OnSubcompactionBegin(const SubcompactionJobInfo& job) override {
    compacting.reset();
    if (job.compaction_reason == CompactionReason::kLevelL0FilesNum ||
        job.compaction_reason == CompactionReason::kLevelMaxLevelSize) {
      compacting = weak_from_this();
    }
  }

  void OnSubcompactionCompleted(const SubcompactionJobInfo&) override { compacting.reset(); }

  void PaceCompaction(uint64_t bytes) const {
    while (Sleep(calls_.compaction_pause(calls_.pacer, std::exchange(bytes, 0)))) continue;
  }

  bool PaceFlush(uint64_t bytes) const { return Sleep(calls_.flush_pause(calls_.pacer, bytes)); }

 private:
  void ReportDebt(DB* db) const {
    uint64_t debt = 0, delayed = 0, stopped = 0;
    const bool keeps_up =
        db->GetAggregatedIntProperty(DB::Properties::kEstimatePendingCompactionBytes, &debt) &&
        db->GetIntProperty(DB::Properties::kActualDelayedWriteRate, &delayed) && delayed == 0 &&
        db->GetIntProperty(DB::Properties::kIsWriteStopped, &stopped) && stopped == 0;
    calls_.set_debt(calls_.pacer, debt, !keeps_up);
  }

  const esker_pacer_calls calls_;
};

}  // namespace

void esker::PaceCompaction(uint64_t bytes) {
  if (const auto listener = compacting.lock()) listener->PaceCompaction(bytes);
}

bool esker::PaceFlush(uint64_t bytes) {
  const auto listener = flushing.lock();
  return listener && listener->PaceFlush(bytes);
}

extern "C" void esker_install_pacer(rocksdb_options_t* database, const esker_pacer_calls* calls) {
  database->rep.listeners.push_back(std::make_shared<Listener>(*calls));
}
