#!/usr/bin/env bash
# Installs Esker from source in each documented way, outside the checkout, and runs the result.
#
#   packaging/verify-source.sh [path] [git] [dependent]      all three by default
#
#   path        cargo install --locked --path .
#   git         cargo install --git file://CLONE esker, with the newest compatible dependencies
#   dependent   the README's example, in a program that depends on `esker` by the same URL
#
# `git` and `dependent` see the last commit, not the working tree. All steps link the archive of
# scripts/rocksdb.sh and share the checkout's build directory.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
exec </dev/null

fail() {
    echo "esker: $*" >&2
    exit 1
}

(($# > 0)) || set -- path git dependent
for step; do
    [[ $step =~ ^(path|git|dependent)$ ]] || fail "'$step' is not path, git or dependent"
done

checkout=$PWD
cargo=${CARGO:-cargo}
commit=$(git rev-parse HEAD)
url=file://$(git rev-parse --path-format=absolute --git-common-dir)
scripts/prerequisites.sh
scripts/rocksdb.sh
if [[ -z ${ROCKSDB_LIB_DIR:-} && -e .cargo/rocksdb.toml ]]; then
    ROCKSDB_LIB_DIR=$(sed -n 's/^ROCKSDB_LIB_DIR = "\(.*\)"$/\1/p' .cargo/rocksdb.toml)
    export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1
fi
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# Only intermediate files are shared, so the checkout's own binaries stay as they are.
CARGO_BUILD_BUILD_DIR=${CARGO_BUILD_BUILD_DIR:-$(scripts/cargo-target-dir.sh)}
export CARGO_BUILD_BUILD_DIR CARGO_TARGET_DIR=$work/target
cd "$work"

install_and_run() {
    rm -rf prefix
    "$cargo" install --root "$work/prefix" "$@"
    [[ -x prefix/bin/esker ]] || fail "cargo installed no esker"
    PATH=$work/prefix/bin:$PATH "$checkout/packaging/smoke.sh"
}

verify_path() {
    install_and_run --locked --path "$checkout"
}

verify_git() {
    install_and_run --git "$url" --rev "$commit" esker
}

verify_dependent() {
    local output
    mkdir -p dependent/src
    # The README's first block of Rust that is a whole program.
    git -C "$checkout" show "$commit:README.md" | awk '
        /^```rust/ { block = ""; inside = 1; next }
        /^```/ { if (inside && !found && block ~ /fn main/) { printf "%s", block; found = 1 } inside = 0 }
        inside { block = block $0 "\n" }' >dependent/src/main.rs
    [[ -s dependent/src/main.rs ]] || fail "README.md has no block of Rust with a main function"
    cat >dependent/Cargo.toml <<TOML
[package]
name = "dependent"
version = "0.1.0"
edition = "2024"

[dependencies]
esker = { git = "$url", rev = "$commit", default-features = false }
tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
TOML
    output=$(cd dependent && "$cargo" run)
    echo "$output"
    [[ -n $output ]] || fail "the README's example printed nothing"
}

for step; do
    began=$SECONDS
    "verify_$step"
    echo "verify: $step passed in $((SECONDS - began)) s"
done
