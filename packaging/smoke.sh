#!/usr/bin/env bash
# Runs the playground, a write, a read and a small YCSB with the `esker` on the PATH.
#
# It needs only bash, coreutils and grep, so that it also runs in a minimal Debian root.
set -euo pipefail

work=$(mktemp -d)
cd "$work"
mkfifo output
esker playground --port 0 >output &
playground=$!
trap 'kill "$playground" 2>/dev/null || true; wait; rm -rf "$work"' EXIT
exec 3<output

if ! read -r -t 60 -u 3 line || [[ $line != "ready: placement at "* ]]; then
    echo "esker: the playground did not become ready" >&2
    exit 1
fi
export ESKER_PLACEMENT=${line##* }
echo "$(command -v esker): $(esker --version)"
esker kv put hello world >/dev/null
[[ $(esker kv get hello) == world ]]
# This fails if any operation fails.
esker ycsb all --workload a --records 1000 --operations 2000 --threads 8

kill "$playground"
wait "$playground"
