#!/usr/bin/env bash
# Installs packages of conda-forge outside the clone, once, and prints the folder of their programs.
#
#   scripts/conda.sh NAME=VERSION...
set -euo pipefail
exec </dev/null

prefix=${XDG_CACHE_HOME:-$HOME/.cache}/esker/${1/=/-}
if [[ ! -e $prefix/installed ]]; then
    if ! command -v micromamba >/dev/null; then
        echo "esker: $1 cannot be installed from conda-forge without micromamba" >&2
        exit 1
    fi
    # micromamba refuses a folder that an interrupted installation has left.
    rm -rf "$prefix"
    micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "$@" >&2
    touch "$prefix/installed"
fi
echo "$prefix/bin"
