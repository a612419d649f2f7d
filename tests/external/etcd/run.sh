#!/usr/bin/env bash
# Tests etcd's API with etcd's own clients, a real etcd and a real kube-apiserver.
#
#   tests/etcd/run.sh ESKER [FLAG...]
#
#   -short                   a minute's worth of everything
#   -test.run REGEXP         only these tests
#   -target etcd             tests the tests: they run against three members of etcd
#   -seed N, -seeds N        the first seed of random requests and faults, and their number
#   -objects N               the objects that kubectl creates
#   -speed DURATION          only measures, beside three members of etcd
#   -load-mib N              only writes so much, to nodes with memory-mib = 1024
#
# Needs Linux, Go and micromamba. What it installs is kept in ~/.cache/esker.
set -euo pipefail

if (($# < 1)); then
    echo "usage: tests/etcd/run.sh ESKER [FLAG...]" >&2
    exit 2
fi
readonly KUBERNETES_VERSION=1.34.3
here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
cache=${XDG_CACHE_HOME:-$HOME/.cache}/esker
kubernetes=$cache/kubernetes-$KUBERNETES_VERSION
tools=$cache/etcd-tests

etcd=$("$here/../../scripts/build-etcd.sh")
if [[ ! -x $kubernetes/bin/kube-apiserver ]]; then
    micromamba create --quiet --yes --prefix "$kubernetes" --override-channels --channel conda-forge \
        "kubernetes-server=$KUBERNETES_VERSION" "kubernetes-client=$KUBERNETES_VERSION" >&2
fi

mkdir -p "$tools"
scratch=$(mktemp -d "$tools/run.XXXXXX")
trap 'rm -rf "$scratch"' EXIT
# Nodes are started again during a test, and a build meanwhile must not change them.
install -m 755 "$1" "$scratch/esker"
shift
go -C "$here" build -o "$tools/etcdctl" go.etcd.io/etcd/etcdctl/v3
go -C "$here" vet .
go -C "$here" test -c -o "$scratch/tests" .
"$scratch/tests" -test.v -test.timeout 0 -esker "$scratch/esker" -etcd "$etcd" \
    -etcdctl "$tools/etcdctl" -kubernetes "$kubernetes/bin" "${@/#-short/-test.short}"
