// RocksDB asks a partitioner where the output files of a compaction end. Its C interface offers only
// one that splits by key prefix. This one forwards the question to partitioner.rs.

#include <cstddef>
#include <cstdint>
#include <memory>

#include "rocksdb/c.h"
#include "rocksdb/sst_partitioner.h"

using ROCKSDB_NAMESPACE::kNotRequired;
using ROCKSDB_NAMESPACE::kRequired;
using ROCKSDB_NAMESPACE::PartitionerRequest;
using ROCKSDB_NAMESPACE::PartitionerResult;
using ROCKSDB_NAMESPACE::Slice;
using ROCKSDB_NAMESPACE::SstPartitioner;
using ROCKSDB_NAMESPACE::SstPartitionerFactory;

// Mirrors the definition in RocksDB's c.cc.
struct rocksdb_sst_partitioner_factory_t {
  std::shared_ptr<SstPartitionerFactory> rep;
};

// Mirrors `Calls` in partitioner.rs.
struct esker_partitioner_calls {
  const void* regions;
  void* (*begin)(const void* regions, int output_level, const char* smallest, size_t smallest_bytes,
                 const char* largest, size_t largest_bytes);
  bool (*cuts)(void* compaction, const char* before, size_t before_bytes, const char* next,
               size_t next_bytes, uint64_t file_bytes);
  void (*end)(void* compaction);
  void (*forget)(const void* regions);
};

namespace {

class Partitioner final : public SstPartitioner {
 public:
  Partitioner(const esker_partitioner_calls& calls, void* compaction)
      : calls_(calls), compaction_(compaction) {}
  Partitioner(const Partitioner&) = delete;
  Partitioner& operator=(const Partitioner&) = delete;
  ~Partitioner() override { calls_.end(compaction_); }

  const char* Name() const override { return "esker.Regions"; }

  PartitionerResult ShouldPartition(const PartitionerRequest& request) override {
    const Slice& before = *request.prev_user_key;
    const Slice& next = *request.current_user_key;
    const bool cuts = calls_.cuts(compaction_, before.data(), before.size(), next.data(),
                                  next.size(), request.current_output_file_size);
    return cuts ? kRequired : kNotRequired;
  }

  // RocksDB does not ask this for the last level, and elsewhere a file may end anywhere.
  bool CanDoTrivialMove(const Slice&, const Slice&) override { return true; }

 private:
  const esker_partitioner_calls calls_;
  void* const compaction_;
};

class Factory final : public SstPartitionerFactory {
 public:
  explicit Factory(const esker_partitioner_calls& calls) : calls_(calls) {}
  Factory(const Factory&) = delete;
  Factory& operator=(const Factory&) = delete;
  ~Factory() override { calls_.forget(calls_.regions); }

  const char* Name() const override { return "esker.Regions"; }

  std::unique_ptr<SstPartitioner> CreatePartitioner(
      const SstPartitioner::Context& context) const override {
    const Slice& smallest = context.smallest_user_key;
    const Slice& largest = context.largest_user_key;
    void* const compaction =
        calls_.begin(calls_.regions, context.output_level, smallest.data(), smallest.size(),
                     largest.data(), largest.size());
    return std::make_unique<Partitioner>(calls_, compaction);
  }

 private:
  const esker_partitioner_calls calls_;
};

}  // namespace

extern "C" rocksdb_sst_partitioner_factory_t* esker_partitioner_new(
    const esker_partitioner_calls* calls) {
  return new rocksdb_sst_partitioner_factory_t{std::make_shared<Factory>(*calls)};
}
