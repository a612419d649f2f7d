// Tells pacer.rs an engine's compaction debt, what its compactions read, and what its flushes write.

#include "pacer.h"

#include <algorithm>
#include <chrono>
#include <memory>
#include <thread>
#include <utility>

#include "options.h"
#include "pacer/flush_delay.h"
#include "pacer/threads.h"
#include "rocksdb/db.h"
#include "rocksdb/listener.h"

using namespace ROCKSDB_NAMESPACE;

// Mirrors `Calls` in pacer.rs.
struct esker_pacer_calls {
  const void* pacer;
  void (*set_debt)(const void* pacer, uint64_t debt, bool is_stalled);
  uint64_t (*compaction_pause)(const void* pacer, uint64_t bytes);
  bool (*delays_flush)(const void* pacer);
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
  // At most a quarter of the jobs are flushes. A manual compaction may start on top of the others.
  Listener(const esker_pacer_calls& calls, const DBOptions& options)
      : calls_(calls),
        flush_threads_(*options.env, std::max(1, options.max_background_jobs / 4)),
        compaction_threads_(*options.env, std::max(2, options.max_background_jobs)) {}
  Listener(const Listener&) = delete;
  Listener& operator=(const Listener&) = delete;
  ~Listener() override { calls_.forget(calls_.pacer); }

  const char* Name() const override { return "esker.Pacer"; }

  void OnCompactionBegin(DB* db, const CompactionJobInfo&) override { ReportDebt(db); }
  void OnExternalFileIngested(DB* db, const ExternalFileIngestionInfo&) override { ReportDebt(db); }

  void OnCompactionCompleted(DB* db, const CompactionJobInfo& job) override {
    ReportDebt(db);
    if (DelaysFlush()) delay_.OnCompacted(*db, job.stats.total_input_bytes);
  }

  void OnFlushBegin(DB* db, const FlushJobInfo& job) override {
    flushing.reset();
    // A flush with any other reason has a caller waiting for it, so it is not paced.
    if (job.flush_reason != FlushReason::kWriteBufferFull &&
        job.flush_reason != FlushReason::kMemtableMaxRangeDeletions) {
      return;
    }
    if (DelaysFlush()) {
      // The flushes have fallen behind the writes.
      if (esker::FlushDelay::HasTwoFullMemtables(*db)) return;
      delay_.Wait(*db, [this] { return DelaysFlush(); });
    }
    flushing = weak_from_this();
    calls_.begin_flush(calls_.pacer);
  }

  // RocksDB waits for the flush before it recovers, from a full disk for example.
  void OnBackgroundError(BackgroundErrorReason, Status*) override { delay_.Interrupt(); }

  void OnFlushCompleted(DB* db, const FlushJobInfo&) override {
    flushing.reset();
    ReportDebt(db);
  }

  // Pace the compactions of a full level, because the debt that sets the pace counts only those. Pace
  // manual ones too, because they do some of the same work.
  void OnSubcompactionBegin(const SubcompactionJobInfo& job) override {
    compacting.reset();
    if (job.compaction_reason == CompactionReason::kLevelL0FilesNum ||
        job.compaction_reason == CompactionReason::kLevelMaxLevelSize ||
        job.compaction_reason == CompactionReason::kManualCompaction) {
      compacting = weak_from_this();
    }
  }

  void OnSubcompactionCompleted(const SubcompactionJobInfo&) override { compacting.reset(); }

  void PaceCompaction(uint64_t bytes) const {
    while (Sleep(calls_.compaction_pause(calls_.pacer, std::exchange(bytes, 0)))) continue;
  }

  bool PaceFlush(uint64_t bytes) const { return Sleep(calls_.flush_pause(calls_.pacer, bytes)); }

 private:
  bool DelaysFlush() const { return calls_.delays_flush(calls_.pacer); }

  void ReportDebt(DB* db) const {
    uint64_t debt = 0, delayed = 0, stopped = 0;
    const bool keeps_up =
        db->GetAggregatedIntProperty(DB::Properties::kEstimatePendingCompactionBytes, &debt) &&
        db->GetIntProperty(DB::Properties::kActualDelayedWriteRate, &delayed) && delayed == 0 &&
        db->GetIntProperty(DB::Properties::kIsWriteStopped, &stopped) && stopped == 0;
    calls_.set_debt(calls_.pacer, debt, !keeps_up);
  }

  const esker_pacer_calls calls_;
  const esker::Threads<Env::HIGH> flush_threads_;
  const esker::Threads<Env::LOW> compaction_threads_;
  esker::FlushDelay delay_;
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
  database->rep.listeners.push_back(std::make_shared<Listener>(*calls, database->rep));
}
