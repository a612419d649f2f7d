#!/usr/bin/env bash
# `make bench`. Without arguments, it measures every figure of docs/reference/benchmarks.md. With
# arguments, it runs the cluster benchmark alone, and passes them on.
#
# The baseline and etcd are built first, unless the arguments name them or have `--only`. One that
# cannot be built is left out.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
exec </dev/null

readonly BASELINE=256785e
readonly CARGO=${CARGO:-cargo}
readonly ARGUMENTS=" $* "

# Succeeds if the system $1 is to be measured, and the arguments name no program for it.
needs() {
    [[ $ARGUMENTS != *" --$1"[\ =]* && $ARGUMENTS != *" --help "* && $ARGUMENTS != *" -h "* ]] &&
        [[ $ARGUMENTS != *" --only"* || $ARGUMENTS == *" --only"[\ =]"$1"* ]]
}

command=("$CARGO" bench --bench cluster --)
if needs baseline && program=$(scripts/build-baseline.sh "$BASELINE"); then
    command+=(--baseline "$program")
fi
etcd=()
if needs etcd && program=$(scripts/build-etcd.sh); then
    etcd=(--etcd "$program")
    command+=("${etcd[@]}")
fi
(($# == 0)) || exec "${command[@]}" "$@"

# A part that fails does not keep the others from running.
failed=()
measure() {
    echo "esker: $*" >&2
    "$@" || failed+=("$*")
}
pgo=$(scripts/cargo-target-dir.sh)/pgo
measure scripts/build-pgo.sh "$pgo"
measure "${command[@]}" --esker "$pgo/esker" --soak 30
measure "${MAKE:-make}" --no-print-directory bench-micro
measure "$CARGO" build --release
esker=$(scripts/cargo-target-dir.sh)/release/esker
measure benches/tls.py "$esker" --seconds 10 --rounds 8
measure python3 benches/import_export.py "$esker" --mib 128
measure tests/backup/run.sh "$esker" speed
measure tests/etcd/run.sh "$esker" -speed 3s
measure tests/clients/suite "$esker" --compare-ycsb 10000 "${etcd[@]}"
for scaled in processes:10 idle:17 memory:20 gc_space:60; do
    measure env "ESKER_TEST_SCALE=${scaled#*:}" \
        "$CARGO" test --test system -- "${scaled%:*}::" --include-ignored --nocapture --test-threads 1
done
measure "$CARGO" test -p esker-raft --test memory -- --nocapture
measure "$CARGO" test --release -p esker-placement-simulator a_large -- --ignored --nocapture
if ((${#failed[@]} > 0)); then
    printf 'esker: failed: %s\n' "${failed[@]}" >&2
    exit 1
fi
