#!/usr/bin/env bash
# Installs a Cargo subcommand outside the clone, once, and prints the path of its program.
#
#   scripts/cargo-tool.sh NAME VERSION [OPTION OF `cargo install`...]
set -euo pipefail

prefix=${XDG_CACHE_HOME:-$HOME/.cache}/esker/$1-$2
[[ -x $prefix/bin/$1 ]] || "${CARGO:-cargo}" install --locked --root "$prefix" "${@:3}" "$1@$2" >&2
echo "$prefix/bin/$1"
