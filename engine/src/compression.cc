// Compression that stops trying where it does not pay. RocksDB's C interface has no function for it.

#include "options.h"
#include "rocksdb/advanced_compression.h"

extern "C" void esker_skip_futile_compression(rocksdb_options_t* family) {
  family->rep.compression_manager = ROCKSDB_NAMESPACE::CreateAutoSkipCompressionManager();
}
// KNOB
#include "rocksdb/table.h"
extern "C" void esker_table_knobs(rocksdb_options_t* family) {
  auto* t = family->rep.table_factory->GetOptions<ROCKSDB_NAMESPACE::BlockBasedTableOptions>();
  t->separate_key_value_in_data_block = knob("KNOB_SEP", 0);
  if (knob("KNOB_PREPOP", 0)) t->prepopulate_block_cache = ROCKSDB_NAMESPACE::BlockBasedTableOptions::PrepopulateBlockCache::kFlushOnly;
}
