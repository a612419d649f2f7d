#!/usr/bin/env bash
# Runs the tests of the workspace with cargo-nextest, which is installed outside the clone if it is
# missing. .config/nextest.toml decides which tests run at the same time.
#
#   scripts/test.sh                        the short tests and the doc tests
#   scripts/test.sh ARGUMENT...            the short tests that nextest's arguments select, such as
#                                          a part of a name, or `--test stores` to build less
#   scripts/test.sh --long [ARGUMENT...]   the tests marked `#[ignore = "long"]`, one at a time
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
exec </dev/null

export CARGO=${CARGO:-cargo}
version=$(sed -n 's/^nextest-version = "\(.*\)"/\1/p' .config/nextest.toml)
prefix=${XDG_CACHE_HOME:-$HOME/.cache}/esker/cargo-nextest-$version
PATH=$prefix/bin:$PATH
if ! cargo-nextest nextest show-config version >/dev/null 2>&1; then
    # conda-forge has a build, and compiling one takes minutes.
    scripts/conda.sh "cargo-nextest=$version" >/dev/null ||
        "$CARGO" install --locked --root "$prefix" "cargo-nextest@$version"
fi

# Several embedded clusters in one process need more than the usual 1,024 open files.
ulimit -Sn "$(ulimit -Hn)" 2>/dev/null || true

# Every command selects the whole workspace. Other selections give the dependencies other features,
# and compile them again.
nextest=(cargo-nextest nextest run --workspace)
status=0

if [[ ${1:-} == --long ]]; then
    long=("${nextest[@]}" --profile long --run-ignored only)
    (($# == 1)) || exec "${long[@]}" "${@:2}"
    # The 2,000 cluster seeds include these hundred.
    "${long[@]}" -- --skip a_hundred_clusters || status=1
    # This test asserts the speed of optimised code.
    cargo-nextest nextest run --profile scaled --release --package esker-placement-simulator \
        --test scenarios --run-ignored only a_large_cluster_costs || status=1
    exit $status
fi

[[ -z ${ESKER_TEST_SCALE:-} ]] || export NEXTEST_PROFILE=scaled
(($# == 0)) || exec "${nextest[@]}" "$@"

"$CARGO" test --workspace --no-run
"${nextest[@]}" || status=1

unshare=(unshare --mount)
((EUID == 0)) || unshare+=(--map-root-user)
if "${unshare[@]}" unshare --time mount -t tmpfs tmpfs "$PWD/scripts" 2>/dev/null; then
    "${unshare[@]}" "${nextest[@]}" --profile namespaces --run-ignored only || status=1
else
    echo "test: the tests that need namespaces stay ignored, because this user cannot create any"
fi

# nextest does not run doc tests.
"$CARGO" test --workspace --no-fail-fast --doc || status=1
((status == 0)) || echo "test: FAILED, see above" >&2
exit $status
