#!/usr/bin/env bash
# Builds FOLDER/esker with profile-guided optimisation: an instrumented release build runs
# scripts/train.sh, and a second build uses its profile. That includes RocksDB where
# scripts/rocksdb.sh compiles it with GCC.
#
#   scripts/build-pgo.sh target/pgo
#
# It needs the llvm-profdata of rustc's own LLVM: from `rustup component add llvm-tools`, on the
# PATH, or else installed from conda-forge with micromamba, outside the clone.
set -euo pipefail
exec </dev/null

fail() {
    echo "esker: $*" >&2
    exit 1
}

(($# == 1)) || fail "usage: scripts/build-pgo.sh FOLDER"
mkdir -p "$1"
folder=$(realpath "$1")
cd "$(dirname "${BASH_SOURCE[0]}")/.."

host=$(rustc -vV | sed -n 's/^host: //p')
llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
prefix=${XDG_CACHE_HOME:-$HOME/.cache}/esker/llvm-$llvm

find_profdata() {
    local program
    for program in "$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata" \
        "llvm-profdata-$llvm" llvm-profdata "$prefix/bin/llvm-profdata"; do
        if [[ $("$program" --version 2>&1) == *"LLVM version $llvm."* ]]; then
            echo "$program"
            return
        fi
    done
    return 1
}

if ! find_profdata >/dev/null && command -v micromamba >/dev/null; then
    micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge \
        "llvm-tools=$llvm" || echo "esker: micromamba could not install llvm-tools $llvm" >&2
fi
profdata=$(find_profdata) ||
    fail "llvm-profdata of LLVM $llvm is missing: run 'rustup component add llvm-tools'"

# Cargo does not notice that a profile has changed, so each has a new name.
profiles=$(mktemp -d)
trap 'rm -rf "$profiles"' EXIT

read -ra compiler <<<"${CXX:-c++}"
rustc_generate=-Cprofile-generate=$profiles/raw
rocksdb=
if [[ $(uname -s) == Linux && -z ${ROCKSDB_LIB_DIR:-} &&
    $(LC_ALL=C "${compiler[@]}" -v 2>&1) == *"gcc version"* ]]; then
    # GCC finds a profile by the path of its object, so both builds use one folder.
    rocksdb=$profiles/rocksdb
    # The instrumented RocksDB needs GCC's library that writes profiles.
    rustc_generate+=" -Clink-arg=$("${compiler[@]}" -print-file-name=libgcov.a)"
else
    echo "esker: RocksDB gets no profile: that needs Linux, GCC, and no ROCKSDB_LIB_DIR" >&2
fi

# The flags tolerate counts that racing threads have lost, and optimise code that the training
# misses, such as recovery, as if there were no profile.
gcc_use="-fprofile-use=$profiles/gcc -fprofile-correction -fprofile-partial-training"
if [[ $host == x86_64-* ]]; then
    # With a profile, GCC would inline memcpy as `rep movs`, which slows down small writes.
    gcc_use+=" -mstringop-strategy=libcall"
fi

# Builds with the flags $1 for rustc, and $2 for RocksDB.
build() {
    local environment=("RUSTFLAGS=${RUSTFLAGS:-} $1")
    if [[ -n $rocksdb ]]; then
        # In position-independent code, GCC inlines exported functions only with this flag.
        CXXFLAGS="${CXXFLAGS:-} -fno-semantic-interposition $2" scripts/rocksdb.sh "$rocksdb"
        environment+=("ROCKSDB_LIB_DIR=$rocksdb" ROCKSDB_STATIC=1)
    fi
    # With --target, the flags do not reach build scripts and macros.
    env "${environment[@]}" "${CARGO:-cargo}" build --release --locked --bin esker \
        --target "$host" --target-dir "$folder"
}

build "$rustc_generate" "-fprofile-generate=$profiles/gcc"
scripts/train.sh "$folder/$host/release/esker"
"$profdata" merge --output "$profiles/esker.profdata" "$profiles/raw"
if [[ -n $rocksdb ]] && ! compgen -G "$profiles/gcc/*.gcda" >/dev/null; then
    fail "the training left no profile of RocksDB"
fi
build "-Cprofile-use=$profiles/esker.profdata" "$gcc_use"
# GCC's warnings are off, so look for evidence that it used the profile: with one, and at -O2 or
# more, it puts functions into the sections below.
if [[ -n $rocksdb ]] && ! grep -qF .text.hot. "$rocksdb/librocksdb.a"; then
    echo "esker: RocksDB shows no sign of its profile: see that CXXFLAGS does not override it" >&2
fi
mv "$folder/$host/release/esker" "$folder/esker"
rm -rf "${folder:?}/$host"
