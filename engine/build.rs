//! Compiles what RocksDB's C interface cannot do, with the headers of the RocksDB that is linked.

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
    // As the crate that compiles or finds RocksDB looks for them.
    let headers =
        env::var_os("ROCKSDB_INCLUDE_DIR").map_or_else(|| sources.join("include"), PathBuf::from);
    let mut build = cc::Build::new();
    build.cpp(true).std("c++23").define("NDEBUG", None);
    // A memtable needs headers that RocksDB does not install.
    build.include(headers).include(sources);
    // A RocksDB that was built as its makefile does for a release has no type information to link with.
    build.flag_if_supported("-fno-rtti");
    build.clone().files(SOURCES).compile("esker_rocksdb");
    // Only RocksDB calls it, and a linker may have passed this archive when it comes to those calls.
    build.file(CHECKSUM).link_lib_modifier("+whole-archive").compile("esker_checksum");
    for file in SOURCES.into_iter().chain(HEADERS).chain([CHECKSUM]) {
        println!("cargo:rerun-if-changed={file}");
    }
    println!("cargo:rerun-if-env-changed=ROCKSDB_INCLUDE_DIR");
}
