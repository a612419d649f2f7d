#!/usr/bin/env bash
# Runs the tests of the whole workspace, under cargo-nextest where it is installed and under
# `cargo test` otherwise.
#
#   scripts/test.sh                        the short tests and the doc tests
#   scripts/test.sh --long                 the tests marked `#[ignore = "long"]`, one at a time
#   scripts/test.sh [--long] FILTER        those of them whose name contains FILTER
#   scripts/test.sh --long --skip FILTER   the long tests whose name does not contain it
#
# Most tests wait for elections and heartbeats, so the stages below run several at a time. The
# simulations compute on a virtual clock, and get the processor time that the stages leave.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
exec </dev/null

# Test binaries that use no real clock, so that no load can change their results.
readonly SIMULATIONS=(raft regressions scenarios seeds simulate stores)

# System tests that assert a latency, or whose clients give up early, and that need little processor
# time. They run three at a time, and beside no other cluster.
readonly SENSITIVE=(
    histories:: memory:: placement:: processes:: tikv_client:: tikv_txn:: txn::faults:: txn::waits::
)

# System tests that call `alone`. They run one at a time.
readonly EXCLUSIVE=(
    connection_limits::thousands fault_isolation:: processes::writers_hardly_wait
    tikv_client::every_raw_operation tikv_client::no_error_reaches tikv_txn::bank:: tikv_txn::model::
    tikv_txn::cleanup::a_large_transaction txn::waits::a_deadlock_across_stores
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

# Starts a command in the background, under the name $1. Job control gives it a process group, by
# which an interrupted run ends it.
begin() {
    set -m
    "${@:2}" >"$logs/$1.log" 2>&1 &
    set +m
    echo $! >"$logs/$1.pid"
}

# Waits for the background command $1, and prints its output.
finish() {
    local status=0
    wait "$(<"$logs/$1.pid")" || status=$?
    rm "$logs/$1.pid"
    cat "$logs/$1.log"
    return $status
}

clean_up() {
    local file
    for file in "$logs"/*.pid; do
        [[ ! -e $file ]] || kill -- "-$(<"$file")" || true
    done
    rm -r "$logs"
}

run_simulations() {
    local status=0
    nice "${runner[@]}" --workspace "${SIMULATIONS[@]/#/--test=}" || status=1
    nice "$CARGO" test --workspace --no-fail-fast --doc || status=1
    return $status
}

# Runs the system tests that the further arguments select, $1 at a time, each in a process of its
# own. In a shared process, the child that one test spawns would for a moment hold the sockets and
# directory locks of another test's embedded node.
run_system() {
    if [[ ${runner[1]} == nextest ]]; then
        threads "$1" "${runner[@]}" --workspace --test=system -- "${@:2}"
        return
    fi
    local binary names
    binary=$("$CARGO" test --workspace --test=system --no-run --quiet --message-format=json |
        sed -n 's/.*"name":"system".*"executable":"\([^"]*\)".*/\1/p')
    names=$("$binary" --list "${@:2}" | sed -n 's/: test$//p')
    [[ -n $names ]] || return 1
    # shellcheck disable=SC2016 # The inner shell expands these.
    xargs -n 1 -P "$1" sh -c '
        output=$("$0" --exact "$1" 2>&1 </dev/null) || { printf "%s\n" "$output"; exit 1; }
        printf "%s\n" "$output" | grep "^test $1 "' "$binary" <<<"$names"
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
    local binary others=(--lib --bins) skip_exclusive=() skip_sensitive=() name
    for binary in $(test_binaries); do
        [[ " system ${SIMULATIONS[*]} " == *" $binary "* ]] || others+=("--test=$binary")
    done
    ((${#others[@]} > 2)) || { echo "test: cargo metadata lists no test binaries" >&2 && exit 1; }
    for name in "${EXCLUSIVE[@]}"; do
        skip_exclusive+=(--skip "$name")
    done
    for name in "${SENSITIVE[@]}"; do
        skip_sensitive+=(--skip "$name")
    done

    logs=$(mktemp -d)
    trap clean_up EXIT
    begin simulations run_simulations
    begin namespaces run_in_namespaces
    stage 'tests of the crates' threads 6 "${runner[@]}" --workspace "${others[@]}"
    stage 'tests that need namespaces' finish namespaces
    stage 'system tests' run_system 8 "${skip_sensitive[@]}" "${skip_exclusive[@]}"
    stage 'timing-sensitive system tests' run_system 3 "${SENSITIVE[@]}" "${skip_exclusive[@]}"
    stage 'exclusive system tests' run_system 1 "${EXCLUSIVE[@]}"
    stage 'simulations and doc tests' finish simulations
}

run_long() {
    local names name skip_others=()
    read -ra names < <(ignored_as long others)
    for name in "${names[@]}"; do
        skip_others+=(--skip "$name")
    done
    # The 2,000 cluster seeds include these.
    (($# > 0)) || skip_others+=(--skip a_hundred_clusters)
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
if ! [[ $# == 0 || ($# == 1 && $1 != -*) || ($mode == long && $# == 2 && $1 == --skip) ]]; then
    echo "usage: scripts/test.sh [FILTER] | --long [FILTER | --skip FILTER]" >&2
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
