#!/usr/bin/env bash
# Prints the path of a Python interpreter that has TiKV's published clients, and installs it first
# if it is not in the cache.
#
# The newest `tikv-client` has a wheel for Python 3.11 only, and no source package. That Python comes
# from the system, or else from conda-forge with micromamba.
set -euo pipefail
exec </dev/null

readonly PYTHON=3.11
readonly PACKAGES=(tikv-client==0.0.4 tikv-python==0.1.1)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/esker/python-client-$PYTHON

create() {
    local python
    # A version manager's python3.11 may refuse to run, and hide the system's.
    for python in $(type -ap "python$PYTHON"); do
        rm -rf "$cache"
        "$python" -m venv "$cache" >/dev/null 2>&1 && return
    done
    rm -rf "$cache"
    if ! command -v micromamba >/dev/null; then
        echo "esker: tikv-client needs Python $PYTHON: install it with its venv module, or micromamba"
        exit 1
    fi
    micromamba create --quiet --yes --prefix "$cache" --override-channels --channel conda-forge \
        "python=$PYTHON" pip
}

mkdir -p "${cache%/*}"
[[ -x $cache/bin/pip ]] || create >&2
"$cache/bin/pip" install --quiet --disable-pip-version-check --retries 1 "${PACKAGES[@]}" >&2
echo "$cache/bin/python"
