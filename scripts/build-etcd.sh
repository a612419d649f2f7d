#!/usr/bin/env bash
# Prints the path of the etcd that the benchmark compares with, and builds it first from its Go
# module if it is not in the cache.
set -euo pipefail
exec </dev/null

readonly VERSION=v3.7.5
cache="${XDG_CACHE_HOME:-$HOME/.cache}/esker/etcd-$VERSION"

build() {
    if ! command -v go >/dev/null; then
        echo "esker: etcd cannot be built: install Go" >&2
        exit 1
    fi
    echo "esker: building etcd $VERSION, once for this machine" >&2
    cd "$cache"
    # `go install` refuses a module that has `replace` directives, so etcd is a dependency of this one.
    echo "module etcd" >go.mod
    cat >main.go <<'GO'
package main

import (
	"os"

	"go.etcd.io/etcd/server/v3/etcdmain"
)

func main() { etcdmain.Main(os.Args) }
GO
    go get "go.etcd.io/etcd/server/v3@$VERSION"
    go mod tidy
    go build -o etcd.partial .
    mv etcd.partial etcd
}

mkdir -p "$cache"
exec 9>"$cache/lock"
flock 9
[[ -x $cache/etcd ]] || build >&2
echo "$cache/etcd"
