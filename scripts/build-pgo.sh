#!/usr/bin/env bash
# Builds FOLDER/esker with profile-guided optimisation: an instrumented release build runs
# scripts/train.sh, and a second build uses its profile. RocksDB is compiled as always.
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
        "llvm-tools=$llvm"
fi
profdata=$(find_profdata) ||
    fail "llvm-profdata of LLVM $llvm is missing: run 'rustup component add llvm-tools'"

# With --target, the flag does not reach build scripts and macros.
build() {
    RUSTFLAGS="${RUSTFLAGS:-} $1" "${CARGO:-cargo}" build --release --locked --bin esker \
        --target "$host" --target-dir "$folder"
}

# Cargo does not notice that a profile has changed, so each has a new name.
profiles=$(mktemp -d)
trap 'rm -rf "$profiles"' EXIT
build "-Cprofile-generate=$profiles/raw"
scripts/train.sh "$folder/$host/release/esker"
"$profdata" merge --output "$profiles/esker.profdata" "$profiles/raw"
build "-Cprofile-use=$profiles/esker.profdata"
mv "$folder/$host/release/esker" "$folder/esker"
rm -rf "${folder:?}/$host"
