// RocksDB's options as its C interface passes them, for the settings that the interface lacks.

#pragma once

#include "rocksdb/c.h"
#include "rocksdb/options.h"

// Mirrors the definition in RocksDB's c.cc.
struct rocksdb_options_t {
  ROCKSDB_NAMESPACE::Options rep;
};
