#!/usr/bin/env bash
# Prints the path of an earlier commit's `esker` for `make bench ARGS='--baseline PROGRAM'`, and
# builds it first if it is not in the cache.
#
#   scripts/build-baseline.sh 256785e
#
# It has this checkout's release profile and RocksDB. `esker-driver` beside it is the benchmark's
# driver on that commit's client and embedded cluster.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
exec </dev/null

if (($# != 1)) || ! commit=$(git rev-parse --verify --quiet "$1^{commit}"); then
    echo "esker: name one commit of this clone; a shallow clone needs 'git fetch --unshallow'" >&2
    exit 2
fi
readonly DRIVER=benches/cluster/driver.rs
inputs=$(cat "$DRIVER" scripts/rocksdb.sh | cksum)
cache="${XDG_CACHE_HOME:-$HOME/.cache}/esker/baselines/$commit-${inputs%% *}"

build() {
    local sources=$cache/sources build_dir
    build_dir=$(scripts/cargo-target-dir.sh)
    scripts/rocksdb.sh
    rm -rf "$sources"
    mkdir -p "$sources/examples/driver"
    # With the time of extraction: cargo would take older files for ones it has compiled.
    git archive "$commit" | tar -xm -C "$sources"
    cp -R .cargo "$sources"
    sed -i '/^\[profile\./,$d' "$sources/Cargo.toml"
    sed -n '/^\[profile\.release\]/,/^$/p' Cargo.toml >>"$sources/Cargo.toml"
    cp "$DRIVER" "$sources/examples/driver"
    cat >"$sources/examples/driver/main.rs" <<'RUST'
mod driver;

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> driver::Outcome<()> {
    driver::main(&std::env::args().nth(2).ok_or("usage: esker-driver drive JOB")?)
}
RUST
    echo "esker: building the baseline $1, once for this machine" >&2
    (
        cd "$sources"
        # Cargo would store these crates under the names of the checkout's, if they have its version, and then
        # take them for the checkout's. A wrapper gives them other names, and leaves dependencies shared.
        export RUSTC_WORKSPACE_WRAPPER=env
        CARGO_BUILD_BUILD_DIR=$build_dir CARGO_TARGET_DIR=$sources/target \
            "${CARGO:-cargo}" build --release --locked --bin esker --example driver >&2
    )
    mv "$sources/target/release/examples/driver" "$cache/esker-driver"
    mv "$sources/target/release/esker" "$cache/esker"
    rm -rf "$sources"
}

mkdir -p "$cache"
exec 9>"$cache/lock"
flock 9
[[ -x $cache/esker ]] || build "$1"
echo "$cache/esker"
