//! Compiles the C++ extensions that RocksDB's C interface cannot express, against the headers of the
//! linked RocksDB.

use std::env;
use std::path::PathBuf;

const SOURCES: [&str; 6] = [
    "src/compression.cc",
    "src/file_system.cc",
    "src/flush_filter.cc",
    "src/memtable.cc",
    "src/pacer.cc",
    "src/partitioner.cc",
];
const CHECKSUM: &str = "src/checksum.cc";
const HEADERS: [&str; 6] = [
    "src/btree.h",
    "src/lookahead.h",
    "src/options.h",
    "src/pacer.h",
    "src/pacer/flush_delay.h",
    "src/pacer/threads.h",
];

fn main() {
    let sources = env::var_os("DEP_ROCKSDB_CARGO_MANIFEST_DIR");
    let sources = PathBuf::from(sources.expect("librocksdb-sys tells where it is")).join("rocksdb");
    // Find the headers in the same way as librocksdb-sys does.
    let headers =
        env::var_os("ROCKSDB_INCLUDE_DIR").map_or_else(|| sources.join("include"), PathBuf::from);
    let mut build = cc::Build::new();
    build.cpp(true).std("c++23").define("NDEBUG", None);
    // A memtable needs headers that RocksDB does not install.
    build.include(headers).include(sources);
    // A release build from RocksDB's makefile has no run-time type information to link against.
    build.flag_if_supported("-fno-rtti");
    build.clone().files(SOURCES).compile("esker_rocksdb");
    // Only RocksDB calls these functions, and the linker may have passed this archive before it reaches
    // those calls. So link the whole archive.
    build.file(CHECKSUM).link_lib_modifier("+whole-archive").compile("esker_checksum");
    for file in SOURCES.into_iter().chain(HEADERS).chain([CHECKSUM]) {
        println!("cargo:rerun-if-changed={file}");
    }
    println!("cargo:rerun-if-env-changed=ROCKSDB_INCLUDE_DIR");
}
