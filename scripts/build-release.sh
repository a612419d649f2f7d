#!/usr/bin/env bash
# Prints the path of the `esker` binary of an earlier release, and builds it first if it is not in
# the cache. The upgrade tests and the fixtures use these binaries.
#
#   scripts/build-release.sh 256785e
#
# The sources come from this clone's history. They are built with this checkout's dev profile and
# RocksDB, which is compiled already. Do not measure such a binary.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
exec </dev/null

if (($# != 1)) || ! commit=$(git rev-parse --verify --quiet "$1^{commit}"); then
    echo "esker: name one commit of this clone; a shallow clone needs 'git fetch --unshallow'" >&2
    exit 2
fi
cache="${XDG_CACHE_HOME:-$HOME/.cache}/esker/releases/$commit"

build() {
    local sources=$cache/sources build_dir
    build_dir=$(scripts/cargo-target-dir.sh)
    scripts/rocksdb.sh
    rm -rf "$sources"
    mkdir -p "$sources"
    # The files get the time of extraction, because cargo would not recompile older ones.
    git archive "$commit" | tar -xm -C "$sources"
    cp -R .cargo "$sources"
    sed -i '/^\[profile\./,$d' "$sources/Cargo.toml"
    sed -n '/^\[profile\.dev\]/,$p' Cargo.toml >>"$sources/Cargo.toml"
    echo "esker: building release $1, once for this machine" >&2
    (
        cd "$sources"
        # If the release has the checkout's version, cargo would give their crates the same file names,
        # and later mistake one for the other. A wrapper changes the names, and dependencies stay shared.
        export RUSTC_WORKSPACE_WRAPPER=env
        CARGO_BUILD_BUILD_DIR=$build_dir CARGO_TARGET_DIR=$sources/target CARGO_INCREMENTAL=0 \
            "${CARGO:-cargo}" build --locked --package esker --bin esker >&2
    )
    cp "$sources/target/debug/esker" "$cache/esker.partial"
    mv "$cache/esker.partial" "$cache/esker"
    rm -rf "$sources"
}

mkdir -p "$cache"
exec 9>"$cache/lock"
flock 9
[[ -x $cache/esker ]] || build "$1"
echo "$cache/esker"
