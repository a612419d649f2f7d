#!/usr/bin/env bash
# Compiles RocksDB once for this machine, and points cargo in this checkout at the archive.
#
# librocksdb-sys compiles its 343 files one by one, and again for every profile and set of
# features. Most of that time goes into parsing the same headers. This script compiles the same
# sources with the same options as a few large units (a unity build), into a cache that all
# checkouts share. Without it, cargo compiles RocksDB the slow way, and links libstdc++ dynamically.
#
#   scripts/rocksdb.sh [FOLDER]
#
# With FOLDER, it compiles FOLDER/librocksdb.a anew, and leaves the cache and cargo alone.
#
# It does nothing outside Linux, or when ROCKSDB_LIB_DIR names a library already.
set -euo pipefail
own_folder=${1:+$(realpath -m "$1")}
cd "$(dirname "${BASH_SOURCE[0]}")/.."
exec </dev/null

# One unit takes about 3 GiB of memory to compile.
readonly UNITS=8
readonly UNIT_MEMORY_KIB=$((3 * 1024 * 1024))
# This file gets an object of its own, so that the linker can replace it with engine/src/checksum.cc.
readonly CHECKSUM=util/crc32c.cc
readonly CARGO_SETTINGS=.cargo/rocksdb.toml

[[ $(uname -s) == Linux && -z ${ROCKSDB_LIB_DIR:-} ]] || exit 0

# Prints the version of a package in Cargo.lock.
locked_version() {
    sed -n "/^name = \"$1\"\$/{n;s/^version = \"\(.*\)\"/\1/p}" Cargo.lock
}

# Prints the folder of a package's sources, given the output of `cargo metadata`.
sources_of() {
    grep -o "\"manifest_path\":\"[^\"]*/$1-$(locked_version "$1")/Cargo.toml\"" <<<"$2" |
        sed 's/^"manifest_path":"\(.*\)\/Cargo.toml"$/\1/'
}

read -ra compiler <<<"${CXX:-c++}"
# The options of librocksdb-sys's build script for Linux, with the features of Cargo.toml.
read -ra options <<<"-std=c++20 -O3 -fPIC -ffunction-sections -fdata-sections -w -include cstdint \
    -DNDEBUG=1 -DLZ4=1 -DZSTD=1 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX \
    -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT \
    -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT ${CXXFLAGS:-}"

inputs=$({
    locked_version lz4-sys
    locked_version zstd-sys
    "${compiler[@]}" --version
    "${compiler[@]}" -dumpmachine
    echo "${options[*]} $CHECKSUM"
} | cksum)
cache="${XDG_CACHE_HOME:-$HOME/.cache}/esker/rocksdb-$(locked_version librocksdb-sys)-${inputs%% *}"

# Puts the compiler's static libstdc++ into the folder of librocksdb.a, where the linker looks first.
# The systems that run the binary may have an older shared one.
add_libstdcxx() {
    local archive
    archive=$("${compiler[@]}" -print-file-name=libstdc++.a)
    [[ ! -e $archive ]] || ln -sf "$archive" "$1/libstdc++.a"
}

# Compiles librocksdb.a into a folder.
compile() {
    local folder=$1 metadata sys work jobs by_memory
    metadata=$("${CARGO:-cargo}" metadata --locked --format-version 1 \
        --filter-platform "$(rustc -vV | sed -n 's/^host: //p')")
    sys=$(sources_of librocksdb-sys "$metadata")
    options+=(-I "$sys" -I "$sys/rocksdb" -I "$sys/rocksdb/include"
        -I "$sys/rocksdb/third-party/gtest-1.8.1/fused-src"
        -I "$(sources_of lz4-sys "$metadata")/liblz4/lib" -I "$(sources_of zstd-sys "$metadata")/zstd/lib")

    work=$folder/librocksdb.work
    rm -rf "$work"
    mkdir -p "$work"
    # The crate brings a build_version.cc of its own.
    { cat "$sys/rocksdb_lib_sources.txt" && echo && echo build_version.cc; } |
        grep -vxF -e '' -e util/build_version.cc -e "$CHECKSUM" | sed 's/.*/#include "&"/' >"$work/sources"
    split -n "l/$UNITS" -d -a 1 --additional-suffix .cc "$work/sources" "$work/unit"

    jobs=$(nproc)
    by_memory=$(($(sed -n 's/^MemAvailable: *\([0-9]*\).*/\1/p' /proc/meminfo) / UNIT_MEMORY_KIB))
    ((jobs <= by_memory)) || jobs=$((by_memory > 0 ? by_memory : 1))
    echo "esker: compiling RocksDB in $UNITS units, $jobs at a time, into $folder" >&2
    (
        cd "$work"
        # shellcheck disable=SC2016 # The inner shell expands these.
        printf '%s\n' unit*.cc | xargs -P "$jobs" -I {} \
            sh -c '"$@" -c "$0" && echo "esker: compiled $0 of RocksDB" >&2' {} "${compiler[@]}" "${options[@]}"
        "${compiler[@]}" "${options[@]}" -c "$sys/rocksdb/$CHECKSUM" -o checksum.o
        "${AR:-ar}" crs librocksdb.a unit*.o checksum.o
    )
    # The archive appears whole or not at all, so an interrupted run begins again.
    mv "$work/librocksdb.a" "$folder/librocksdb.a"
    rm -rf "$work"
}

if [[ -n $own_folder ]]; then
    compile "$own_folder"
    add_libstdcxx "$own_folder"
    exit
fi

mkdir -p "$cache"
# A second checkout waits for the first.
exec 9>"$cache/lock"
flock 9
[[ -e $cache/librocksdb.a ]] || compile "$cache"
add_libstdcxx "$cache"

printf '# Written by scripts/rocksdb.sh.\n[env]\nROCKSDB_LIB_DIR = "%s"\nROCKSDB_STATIC = "1"\n' "$cache" >"$CARGO_SETTINGS"
