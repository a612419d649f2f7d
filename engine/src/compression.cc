// Compression that skips blocks while the data proves incompressible. RocksDB's C interface has no
// function for it.

#include "options.h"
#include "rocksdb/advanced_compression.h"

extern "C" void esker_skip_futile_compression(rocksdb_options_t* family) {
  family->rep.compression_manager = ROCKSDB_NAMESPACE::CreateAutoSkipCompressionManager();
}
