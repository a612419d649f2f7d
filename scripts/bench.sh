#!/usr/bin/env bash
# `make bench`. Without arguments, it measures the figures of the manual, part by part. With
# arguments, it runs the cluster benchmark alone, and passes them on.
#
#   PARTS    only these parts, separated by spaces
#   ESKER    the program to measure, in place of the release build
#
# etcd is built first, unless the arguments name a program for it or `--only` leaves it out. If it
# cannot be built it is left out, and the summary calls the part incomplete.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
exec </dev/null

readonly CARGO=${CARGO:-cargo}
readonly ARGUMENTS=" $* "
# The parts that measure ESKER, and those that cargo builds.
readonly PROGRAM_PARTS="cluster write-tags soak go-ycsb tls watch import backup console etcd etcd-capacity"
readonly CARGO_PARTS="micro processes idle memory gc-space raft-memory placement"
# The Python scripts start their nodes with tests/external/launcher.py.
export ESKER PYTHONPATH=$PWD/tests/external PYTHONDONTWRITEBYTECODE=1

# Succeeds if the system $1 is to be measured, and the arguments name no program for it.
needs() {
    [[ $ARGUMENTS != *" --$1"[\ =]* && $ARGUMENTS != *" --help "* && $ARGUMENTS != *" -h "* ]] &&
        [[ $ARGUMENTS != *" --only"* || $ARGUMENTS == *" --only"[\ =]"$1"* ]]
}

cluster() {
    local program others=()
    if needs etcd; then
        program=$(scripts/build-etcd.sh) && others+=(--etcd "$program") || missing+=" etcd"
    fi
    "$CARGO" bench --bench cluster -- "${others[@]}" "$@"
}

# Runs Python with TiKV's client, which is installed outside the clone.
python_with_client() {
    local python
    python=$(scripts/python-client.sh) && "$python" "$@"
}

# Runs the system tests of module $1 at scale $2.
system_tests() {
    ESKER_TEST_SCALE=$2 "$CARGO" test --workspace --test system -- "$1::" --include-ignored \
        --nocapture --test-threads 1
}

# Runs the part $1. tests/system/manual.rs checks that each part that the manual names is here.
measure() {
    case $1 in
    # This builds ESKER too. `cargo build` has other features, and would compile everything once more.
    build) "$CARGO" bench --bench cluster --no-run ;;
    cluster) cluster --esker "$ESKER" ;;
    write-tags)
        "$CARGO" bench --bench cluster -- --esker "$ESKER" --rounds 2 --only esker --seconds 60 \
            --load '16 B, 300 regions' --json "${TMPDIR:-/tmp}/esker-write-tags.json"
        ;;
    soak)
        "$CARGO" bench --bench cluster -- --esker "$ESKER" --rounds 0 --only esker --soak 30 \
            --json "${TMPDIR:-/tmp}/esker-soak.json"
        ;;
    go-ycsb) tests/external/run -s clients/measure_ycsb.py ;;
    tls) python3 benches/tls.py "$ESKER" --seconds 10 --rounds 8 ;;
    watch) python_with_client benches/watch.py "$ESKER" --rounds 31 ;;
    import) python3 benches/import_export.py "$ESKER" --mib 128 ;;
    backup) python_with_client tests/external/backup/speed.py "$ESKER" --seconds 8 --only speed ;;
    console) tests/external/run -s console -k scale ;;
    etcd) tests/external/run -s etcd/measure_etcd.py -k speed ;;
    etcd-capacity) tests/external/run -s etcd/measure_etcd.py -k capacity ;;
    micro) "${MAKE:-make}" --no-print-directory bench-micro ;;
    processes) system_tests processes 10 ;;
    idle) system_tests idle 17 ;;
    memory) system_tests memory 20 ;;
    gc-space) system_tests gc_space 10 ;;
    raft-memory) "$CARGO" test -p esker-raft --test memory -- --nocapture ;;
    placement) "$CARGO" test --release -p esker-placement-simulator a_large -- --ignored --nocapture ;;
    esac
}

fail() {
    echo "esker: $*" >&2
    exit 2
}

[[ -z ${ESKER:-} || (-f $ESKER && -x $ESKER) ]] || fail "ESKER names no program: $ESKER"
if (($# > 0)); then
    [[ -z ${PARTS:-} ]] || fail "ARGS is for the cluster benchmark alone: leave out PARTS"
    [[ -z ${ESKER:-} || $ARGUMENTS == *" --esker"[\ =]* ]] || set -- --esker "$ESKER" "$@"
    cluster "$@"
    exit
fi

read -ra parts < <(tr '\n' ' ' <<<"${PARTS:-$PROGRAM_PARTS $CARGO_PARTS}" && echo)
((${#parts[@]} > 0)) || fail "PARTS names no part. The parts are: $PROGRAM_PARTS $CARGO_PARTS"
for part in "${parts[@]}"; do
    [[ " $PROGRAM_PARTS $CARGO_PARTS " == *" $part "* ]] ||
        fail "there is no part '$part'. The parts are: $PROGRAM_PARTS $CARGO_PARTS"
done

# A part that fails does not keep the others from running.
summary=() status=0
run() {
    local name=$1 began=$SECONDS result=ran missing=
    echo "esker: part $name" >&2
    if [[ " $PROGRAM_PARTS " == *" $name "* && ! -x $ESKER ]]; then
        result="skipped: the build failed" status=1
    elif ! measure "$name"; then
        result=FAILED status=1
    elif [[ -n $missing ]]; then
        result="incomplete: could not build$missing" status=1
    fi
    summary+=("$(printf '%-14s %6d s  %s' "$name" $((SECONDS - began)) "$result")")
}

for part in "${parts[@]}"; do
    if [[ " $PROGRAM_PARTS " == *" $part "* && -z ${ESKER:-} ]]; then
        ESKER=$(scripts/cargo-target-dir.sh)/release/esker
        # The program of an earlier commit must not be measured.
        rm -f "$ESKER"
        run build
    fi
    run "$part"
done
printf '%s\n' "${summary[@]}" >&2
exit "$status"
