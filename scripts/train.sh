#!/usr/bin/env bash
# The training run of scripts/build-pgo.sh: raw and transactional YCSB workloads on three processes
# of PROGRAM, in one region and in many.
#
#   scripts/train.sh PROGRAM [SECONDS_PER_WORKLOAD]
set -euo pipefail
exec </dev/null

esker=${1:?usage: scripts/train.sh PROGRAM [SECONDS_PER_WORKLOAD]}
seconds=${2:-5}
data=$(mktemp -d)
nodes=()

stop() {
    if ((${#nodes[@]} > 0)); then
        kill "${nodes[@]}" || true
    fi
    wait
    rm -rf "$data"
}
trap stop EXIT

members=$(python3 -c '
import socket
sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
print(",".join("%s:%d" % it.getsockname() for it in sockets))')
# Splits by load are off, here and in placement: they would race with `split_all`.
for address in ${members//,/ }; do
    ESKER_LOG=error "$esker" start --listen "$address" --join "$members" \
        --data-dir "$data/${address#*:}" --set memory-mib=1024 \
        --set hot-region-requests=1000000000 >/dev/null &
    nodes+=($!)
done

run() {
    echo "esker: training with $*" >&2
    "$esker" "$@" --placement "$members" >/dev/null
}

# Splits every region into $1 parts, except the last, which lies above all keys.
split_all() {
    local region regions
    regions=$("$esker" region list --json --placement "$members" | python3 -c '
import json, sys
print(*(region["id"] for region in json.load(sys.stdin)[:-1]))')
    for region in $regions; do
        run region split "$region" --parts "$1"
    done
}

# Waits until the cluster serves.
for _ in {1..20}; do
    "$esker" kv put ready yes --placement "$members" >/dev/null 2>&1 && break
    sleep 0.5
done
run scheduler pause balance-hot-region
run ycsb load --workload a --records 20000 --batch 16
run ycsb run --workload u --records 20000 --seconds "$seconds"
run ycsb run --workload u --records 20000 --seconds "$seconds" --threads 1
run ycsb load --workload a --records 20000 --batch 16 --mode txn
split_all 30
# Transactions of two keys, most of which span two regions and so commit in two phases.
run ycsb load --workload a --records 20000 --batch 2 --mode txn
for mode in raw txn; do
    for workload in u a c e; do
        run ycsb run --workload "$workload" --records 20000 --seconds "$seconds" --mode "$mode"
    done
done
# With this many regions, most writes go to a quiescent one.
split_all 100
run ycsb run --workload u --records 20000 --seconds $((2 * seconds))

# A node writes its profile only when it shuts down cleanly.
kill "${nodes[@]}"
stopping=("${nodes[@]}")
nodes=()
for node in "${stopping[@]}"; do
    wait "$node" || { echo "esker: a node of the training exited with $?" >&2 && exit 1; }
done
