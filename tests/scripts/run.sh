#!/usr/bin/env bash
# Tests that building an earlier commit leaves none of its code in the checkout's next build. The script
# runs on a small package with the names that it expects, because Esker takes minutes to compile.
set -euo pipefail
scripts=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../../scripts")
exec </dev/null

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export XDG_CACHE_HOME=$work/cache CARGO_TARGET_DIR=$work/target
mkdir -p "$work/clone"/{.cargo,scripts,src}
cd "$work/clone"
cp "$scripts"/{build-release,cargo-target-dir}.sh scripts
install -m 755 /dev/null scripts/rocksdb.sh
cat >Cargo.toml <<'TOML'
[package]
name = "esker"
version = "0.2.0"
edition = "2024"

[workspace]
TOML
echo 'fn main() { println!("earlier") }' >src/main.rs
cargo generate-lockfile --quiet --offline
git init --quiet
git add .
git -c user.name=test -c user.email=test@example.org -c commit.gpgsign=false commit --quiet -m earlier
echo 'fn main() { println!("present") }' >src/main.rs

before=$(cargo run --quiet)
earlier=$(scripts/build-release.sh HEAD)
earlier=$("$earlier")
after=$(cargo run --quiet)
if [[ "$before $earlier $after" != "present earlier present" ]]; then
    echo "esker: around build-release.sh, the builds had this code: $before, $earlier, $after" >&2
    exit 1
fi
echo "esker: builds of earlier commits leave the checkout's alone"
