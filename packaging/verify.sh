#!/usr/bin/env bash
# Installs each package of `make package` outside the checkout, and runs the playground and YCSB.
#
#   packaging/verify.sh DIST [tarball] [wheel] [deb]      all three by default
#
# `deb` needs root, debootstrap, iproute2 and systemd-analyze on Debian or Ubuntu. It bootstraps a
# minimal root of this machine's release from this machine's apt source, keeps that root pristine
# in ~/.cache/esker, and installs the package into a copy.
set -euo pipefail

fail() {
    echo "esker: $*" >&2
    exit 1
}

[[ -f ${1:-}/SHA256SUMS ]] || fail "name the output of 'make package': packaging/verify.sh dist"
dist=$(realpath "$1")
shift
(($# > 0)) || set -- tarball wheel deb
for step; do
    [[ $step =~ ^(tarball|wheel|deb)$ ]] || fail "'$step' is not tarball, wheel or deb"
done
packaging=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
cd "$work"

# Runs the smoke test with the `esker` of one directory, and never with another on the PATH.
smoke() {
    [[ -x $1/esker ]] || fail "the package installed no $1/esker"
    PATH=$1:$PATH "$packaging/smoke.sh"
}

verify_tarball() {
    mkdir prefix
    tar -xzf "$dist"/esker-*.tar.gz -C prefix --strip-components 1
    smoke "$work/prefix/bin"
}

verify_wheel() {
    python3 -m venv venv
    venv/bin/pip install --quiet --disable-pip-version-check --no-index "$dist"/esker-*.whl
    smoke "$work/venv/bin"
    venv/bin/pip uninstall --quiet --yes esker
    [[ ! -e venv/bin/esker ]] || fail "pip uninstall left the binary"
}

# Bootstraps a minimal root of the release $1 at $2. An interrupted run leaves nothing there.
bootstrap() {
    local mirror
    command -v debootstrap >/dev/null || fail "debootstrap is missing: apt-get install debootstrap"
    # Without an HTTP source for this release, debootstrap takes its own default.
    # shellcheck disable=SC2016 # apt expands this.
    mirror=$(apt-get indextargets --format '$(REPO_URI)' "Codename: $1" "Release: $1" |
        sed -n '1{/^http/p}')
    echo "verify: bootstrapping $1, once for this machine"
    mkdir -p "$(dirname "$2")"
    rm -rf --one-file-system "$2.partial"
    unshare --mount debootstrap --variant=minbase "$1" "$2.partial" ${mirror:+"$mirror"} >log 2>&1 ||
        fail "debootstrap failed: $(tail -n 3 log)"
    rm -f "$2.partial"/var/cache/apt/archives/*.deb
    mv "$2.partial" "$2"
}

verify_deb() {
    local release pristine findings
    ((EUID == 0)) || fail "the Debian package is verified in a chroot: run this as root"
    release=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
    pristine=${XDG_CACHE_HOME:-$HOME/.cache}/esker/debootstrap-$release
    [[ -d $pristine ]] || bootstrap "$release" "$pristine"
    cp -a "$pristine" root
    mkdir root/check
    cp "$dist"/esker_*.deb "$packaging"/{smoke.sh,debian/check.sh} root/check

    # The unit's port is fixed, so it gets a network of its own. No process outlives the check.
    # The devices are mounted, because the temporary directory's file system may forbid its own.
    # shellcheck disable=SC2016 # The inner shell expands this.
    unshare --net --mount --pid --fork --kill-child sh -ec '
        ip link set lo up
        mount -t proc proc root/proc
        for device in null urandom; do mount --bind /dev/$device root/dev/$device; done
        exec env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin chroot root /check/check.sh'

    # The minimal root lacks systemd's own units, which this unit refers to.
    cp -Rn /lib/systemd/system/*.target root/lib/systemd/system
    # systemd-analyze exits with 0 on an unknown or malformed setting, so any output is a failure.
    if ! findings=$(systemd-analyze verify --man=no --root "$work/root" esker.service 2>&1) ||
        [[ -n $findings ]]; then
        fail "systemd-analyze verify: $findings"
    fi
}

(cd "$dist" && sha256sum --check --quiet SHA256SUMS)
for step; do
    "verify_$step"
    echo "verify: $step passed"
done
