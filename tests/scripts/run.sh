#!/usr/bin/env bash
# Tests that building an earlier commit leaves none of its code in the checkout's next build. The scripts
# run on a small package with the names that they expect, because Esker takes minutes to compile.
set -euo pipefail
scripts=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../../scripts")
exec </dev/null

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export XDG_CACHE_HOME=$work/cache CARGO_TARGET_DIR=$work/target
mkdir -p "$work/clone"/{.cargo,benches/cluster,scripts,src}
cd "$work/clone"
cp "$scripts"/{build-baseline,build-release,cargo-target-dir}.sh scripts
install -m 755 /dev/null scripts/rocksdb.sh
cat >Cargo.toml <<'TOML'
[package]
name = "esker"
version = "0.2.0"
edition = "2024"

[lib]
name = "tikv_jemallocator"

[workspace]
TOML
echo 'pub use std::alloc::System as Jemalloc;' >src/lib.rs
echo 'pub type Outcome<T> = Result<T, String>; pub fn main(_: &str) -> Outcome<()> { Ok(()) }' \
    >benches/cluster/driver.rs
echo 'fn main() { println!("earlier") }' >src/main.rs
cargo generate-lockfile --quiet --offline
git init --quiet
git add .
git -c user.name=test -c user.email=test@example.org -c commit.gpgsign=false commit --quiet -m earlier
echo 'fn main() { println!("present") }' >src/main.rs

# Has the script $1 build the commit, between two builds of the checkout in the profile $2.
check() {
    local before earlier after
    before=$(cargo run --quiet --profile "$2")
    earlier=$("scripts/$1" HEAD)
    earlier=$("$earlier")
    after=$(cargo run --quiet --profile "$2")
    if [[ "$before $earlier $after" != "present earlier present" ]]; then
        echo "esker: around $1, the builds had this code: $before, $earlier, $after" >&2
        return 1
    fi
}

check build-release.sh dev
check build-baseline.sh release
echo "esker: builds of earlier commits leave the checkout's alone"
