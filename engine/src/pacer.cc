// Tells pacer.rs an engine's compaction debt and what its compactions read.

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
  uint64_t (*pause_micros)(const void* pacer, uint64_t bytes, uint64_t wal_bytes);
  void (*forget)(const void* pacer);
};

namespace {

class Listener;

// Set while this thread runs a paced compaction. RocksDB does not report the end of one that a close
// interrupts, so this may outlive the listener.
thread_local std::weak_ptr<const Listener> current;

class Listener final : public EventListener, public std::enable_shared_from_this<Listener> {
 public:
  explicit Listener(const esker_pacer_calls& calls) : calls_(calls) {}
  Listener(const Listener&) = delete;
  Listener& operator=(const Listener&) = delete;
  ~Listener() override { calls_.forget(calls_.pacer); }

  const char* Name() const override { return "esker.Pacer"; }

  void OnFlushCompleted(DB* db, const FlushJobInfo&) override { ReportDebt(db); }
  void OnCompactionBegin(DB* db, const CompactionJobInfo&) override { ReportDebt(db); }
  void OnCompactionCompleted(DB* db, const CompactionJobInfo&) override { ReportDebt(db); }
  void OnExternalFileIngested(DB* db, const ExternalFileIngestionInfo&) override { ReportDebt(db); }

  // Compactions for any other reason are not in the debt.
  void OnSubcompactionBegin(const SubcompactionJobInfo& job) override {
    current.reset();
    if (job.compaction_reason == CompactionReason::kLevelL0FilesNum ||
        job.compaction_reason == CompactionReason::kLevelMaxLevelSize) {
      current = weak_from_this();
    }
  }

  void OnSubcompactionCompleted(const SubcompactionJobInfo&) override { current.reset(); }

  void Wait(uint64_t bytes, const std::atomic<uint64_t>& wal_bytes) const {
    while (const uint64_t micros = calls_.pause_micros(calls_.pacer, std::exchange(bytes, 0),
                                                       wal_bytes.load(std::memory_order_relaxed))) {
      std::this_thread::sleep_for(std::chrono::microseconds(micros));
    }
  }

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

void esker::PaceCompaction(uint64_t bytes, const std::atomic<uint64_t>& wal_bytes) {
  if (const auto listener = current.lock()) listener->Wait(bytes, wal_bytes);
}

extern "C" void esker_pace_compactions(rocksdb_options_t* database, const esker_pacer_calls* calls) {
  database->rep.listeners.push_back(std::make_shared<Listener>(*calls));
}
