#!/usr/bin/env bash
# Runs the tests of the whole workspace, under cargo-nextest where it is installed and under
# `cargo test` otherwise.
#
#   scripts/test.sh                   the short tests and the doc tests
#   scripts/test.sh --long            the tests marked `#[ignore = "long"]`, one at a time
#   scripts/test.sh [--long] FILTER   those of them whose name contains FILTER
#
# Most tests wait for elections and heartbeats, so the stages below run several at a time. The
# simulations compute on a virtual clock, and get the processor time that the stages leave.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
exec </dev/null

# Test binaries that use no real clock, so that no load can change their results.
readonly SIMULATIONS=(raft regressions scenarios seeds simulate stores)

# System tests that assert a latency or call `alone`. No other test of a real cluster runs beside
# them.
readonly EXCLUSIVE=(
    connection_limits::thousands fault_isolation:: histories:: memory:: placement:: processes::
    tikv_client:: tikv_txn::
)

readonly CARGO=${CARGO:-cargo}
failed=()

# Prints the names of the test functions whose `#[ignore]` has a reason that begins with $1, on one
# line. With a second argument, it prints those of all other ignored tests.
ignored_as() {
    # shellcheck disable=SC2016 # These are awk's variables.
    find . -name target -prune -o -name '*.rs' -exec awk -v reason="$1" -v invert="${2:+1}" '
        /^ *#\[ignore/ { pending = (index($0, "\"" reason) > 0) != (invert == 1) }
        pending && match($0, /fn [a-z0-9_]+/) {
            printf "%s ", substr($0, RSTART + 3, RLENGTH - 3)
            pending = 0
        }' {} +
    echo
}

# Prints the names of the integration test binaries that need no feature.
test_binaries() {
    "$CARGO" metadata --no-deps --format-version 1 | grep -o '{"kind":\["test"\][^}]*}' |
        grep -v required-features | sed 's/.*"name":"\([^"]*\)".*/\1/' | sort -u
}

# Runs a command and remembers its failure, so that the later stages run all the same.
stage() {
    local name=$1 began=$SECONDS
    shift
    echo "test: $name"
    "$@" || failed+=("$name")
    echo "test: $name took $((SECONDS - began)) s"
}

# Runs a command with $1 tests at a time.
threads() {
    RUST_TEST_THREADS=$1 NEXTEST_TEST_THREADS=$1 "${@:2}"
}

run_simulations() {
    local status=0
    nice "${runner[@]}" --workspace "${SIMULATIONS[@]/#/--test=}" || status=1
    nice "$CARGO" test --workspace --no-fail-fast --doc || status=1
    return $status
}

await_simulations() {
    local status=0
    wait "$simulations" || status=$?
    simulations=
    cat "$log"
    return $status
}

# Runs the ignored tests that mount a file system or shift a clock, in namespaces of their own.
# Where the kernel refuses that, they stay ignored.
run_in_namespaces() {
    local unshare=(unshare --mount) names
    ((EUID == 0)) || unshare+=(--map-root-user)
    read -ra names < <(ignored_as 'needs namespaces')
    if "${unshare[@]}" unshare --time mount -t tmpfs tmpfs "$PWD/scripts" 2>/dev/null; then
        threads 4 "${unshare[@]}" "${runner[@]}" --workspace --tests -- --ignored "${names[@]}"
    else
        printf 'test: ignored, because this user cannot create namespaces: %s\n' "${names[@]}"
    fi
}

run_short() {
    local binary others=(--lib --bins) skip_exclusive=() name
    for binary in $(test_binaries); do
        [[ " system ${SIMULATIONS[*]} " == *" $binary "* ]] || others+=("--test=$binary")
    done
    ((${#others[@]} > 2)) || { echo "test: cargo metadata lists no test binaries" >&2 && exit 1; }
    for name in "${EXCLUSIVE[@]}"; do
        skip_exclusive+=(--skip "$name")
    done

    log=$(mktemp)
    # Job control gives the simulations a process group, by which an interrupted run ends them.
    set -m
    run_simulations >"$log" 2>&1 &
    simulations=$!
    set +m
    trap 'rm -f "$log"; [[ -z $simulations ]] || kill -- "-$simulations"' EXIT

    stage 'tests of the crates' threads 6 "${runner[@]}" --workspace "${others[@]}"
    stage 'system tests' threads 6 "${runner[@]}" --workspace --test=system -- "${skip_exclusive[@]}"
    stage 'exclusive system tests' threads 1 "${runner[@]}" --workspace --test=system -- "${EXCLUSIVE[@]}"
    stage 'tests that need namespaces' run_in_namespaces
    stage 'simulations and doc tests' await_simulations
}

run_long() {
    local names name skip_others=()
    read -ra names < <(ignored_as long others)
    for name in "${names[@]}"; do
        skip_others+=(--skip "$name")
    done
    stage 'long tests' threads 1 "${runner[@]}" --workspace --tests -- --ignored "${skip_others[@]}" "$@"
    # It asserts the speed of optimised code.
    (($# > 0)) || stage 'placement of a million regions' "${runner[@]}" --release \
        -p esker-placement-simulator --test=scenarios -- --ignored a_large_cluster_costs
}

mode=short
if [[ ${1:-} == --long ]]; then
    mode=long
    shift
fi
if [[ ${1:-} == -* ]] || (($# > 1)); then
    echo "usage: scripts/test.sh [--long] [FILTER]" >&2
    exit 2
fi

runner=("$CARGO" test --no-fail-fast)
if "$CARGO" nextest --version >/dev/null 2>&1; then
    runner=("$CARGO" nextest run)
    [[ $mode == short && -z ${ESKER_TEST_SCALE:-} ]] || runner+=(--profile long)
fi

# Several embedded clusters in one process need more than the usual 1,024 open files.
ulimit -Sn "$(ulimit -Hn)" 2>/dev/null || true

"$CARGO" test --workspace --no-run
SECONDS=0
if [[ $mode == long ]]; then
    run_long "$@"
elif (($# > 0)); then
    stage "tests named $1" "${runner[@]}" --workspace --tests -- "$1"
else
    run_short
fi

if ((${#failed[@]} > 0)); then
    printf 'test: FAILED: %s\n' "${failed[@]}" >&2
    exit 1
fi
echo "test: passed in $SECONDS s"
