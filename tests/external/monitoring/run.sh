#!/usr/bin/env bash
# Tests the metrics, the alert rules and the Grafana board with a real Prometheus.
#
#   tests/monitoring/run.sh ESKER
#
# Takes `prometheus` and `promtool` from the PATH, or unpacks Debian's package outside the clone. The
# full disk is a tmpfs, so the test needs the right to mount one.
set -euo pipefail

if (($# != 1)); then
    echo "usage: tests/monitoring/run.sh ESKER" >&2
    exit 2
fi
cache=${XDG_CACHE_HOME:-$HOME/.cache}/esker/prometheus
PATH=$PATH:$cache/usr/bin

if ! command -v prometheus >/dev/null || ! command -v promtool >/dev/null; then
    download=$(mktemp -d)
    trap 'rm -rf "$download"' EXIT
    mkdir -p "$cache"
    if ! (cd "$download" && { apt-get -qq download prometheus ||
        { apt-get -qq update && apt-get -qq download prometheus; }; } &&
        dpkg-deb --extract prometheus_*.deb "$cache"); then
        echo "monitoring: Prometheus could not be installed; put prometheus and promtool on the PATH" >&2
        exit 1
    fi
fi
python3 "$(dirname "${BASH_SOURCE[0]}")/prometheus.py" "$1"
