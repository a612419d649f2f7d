#!/usr/bin/env bash
# Packages one Linux binary as a tarball, a Debian package and a Python wheel, with checksums.
#
#   packaging/build.sh BINARY OUTPUT_DIR
#
# Needs Python 3, binutils and, for the Debian package, dpkg-dev. The Debian package's maintainer
# is DEBFULLNAME and DEBEMAIL, or the author of the last commit. Timestamps are SOURCE_DATE_EPOCH,
# or the time of the last commit, so that the same binary gives the same packages.
set -euo pipefail
umask 022

fail() {
    echo "esker: $*" >&2
    exit 1
}

(($# == 2)) || fail "usage: packaging/build.sh BINARY OUTPUT_DIR"
[[ $(uname -s) == Linux ]] || fail "packages are built on Linux only; use 'make install'"
[[ -f $1 && -x $1 ]] || fail "$1 is not an executable; 'make package' builds one"
for tool in python3 readelf strip; do
    command -v "$tool" >/dev/null || fail "$tool is missing; install Python 3 and binutils"
done
binary=$(realpath "$1")
mkdir -p "$2"
output=$(realpath "$2")
cd "$(dirname "${BASH_SOURCE[0]}")/.."

read -r program version _ < <("$binary" --version) || true
[[ $program == esker && $version =~ ^[0-9]+\.[0-9]+\.[0-9]+$ ]] ||
    fail "$binary --version does not begin with 'esker MAJOR.MINOR.PATCH'"

last_commit() {
    git log -1 --format="$1" 2>/dev/null
}
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(last_commit %ct || date +%s)}
export SOURCE_DATE_EPOCH

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/packages"
# The files that all packages share, laid out as under /usr/local.
prefix=$work/esker-$version-linux-$(uname -m)

stage() {
    local share=$prefix/share
    install -D -s "$binary" "$prefix/bin/esker"
    mkdir -p "$share"/{bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}
    "$binary" completions bash >"$share/bash-completion/completions/esker"
    "$binary" completions zsh >"$share/zsh/site-functions/_esker"
    "$binary" completions fish >"$share/fish/vendor_completions.d/esker.fish"
    "$binary" manpages "$share/man/man1"
    install -D -m 644 -t "$share/doc/esker" README.md CHANGELOG.md SECURITY.md LICENSE
    install -D -m 644 -t "$share/esker/monitoring" packaging/monitoring/*
    cp -R --no-preserve=mode docs "$share/doc/esker"
    python3 packaging/licenses.py >"$share/doc/esker/THIRD-PARTY-LICENSES"
}

build_tarball() {
    tar --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" \
        -C "$work" -c "${prefix##*/}" | gzip -n >"$work/packages/${prefix##*/}.tar.gz"
}

build_deb() {
    local root=$work/debian/esker name email libraries
    local share=$root/usr/share
    if ! name=${DEBFULLNAME:-$(last_commit %an)} || ! email=${DEBEMAIL:-$(last_commit %ae)}; then
        fail "outside a git clone, set DEBFULLNAME and DEBEMAIL for the Debian package"
    fi

    mkdir -p "$root/DEBIAN"
    cp -R "$prefix" "$root/usr"
    install -D -m 644 packaging/esker.toml "$root/etc/esker/esker.toml"
    install -D -m 644 packaging/debian/esker.default "$root/etc/default/esker"
    install -D -m 644 packaging/debian/esker.service "$root/lib/systemd/system/esker.service"
    install -m 755 -t "$root/DEBIAN" packaging/debian/{postinst,prerm,postrm}

    # Follow Debian's conventions for file names and compression.
    mv "$share/zsh/site-functions" "$share/zsh/vendor-completions"
    rm "$share/doc/esker/LICENSE"
    install -m 644 packaging/debian/copyright "$share/doc/esker"
    printf 'esker (%s) unstable; urgency=medium\n\n  * See CHANGELOG.md.\n\n -- %s <%s>  %s\n' \
        "$version" "$name" "$email" "$(date -uR -d "@$SOURCE_DATE_EPOCH")" >"$share/doc/esker/changelog"
    gzip -9n "$share"/man/man1/* "$share"/doc/esker/{changelog,THIRD-PARTY-LICENSES}

    # dpkg-shlibdeps runs only beside a debian/control, which may be empty.
    touch "$work/debian/control"
    # The system's libgcc must be found first, because that of another GCC belongs to no package.
    libraries=$(cd "$work" &&
        dpkg-shlibdeps "-l/lib/$(dpkg-architecture -qDEB_HOST_MULTIARCH)" -O "$root/usr/bin/esker")
    printf '%s\n' /etc/default/esker /etc/esker/esker.toml >"$root/DEBIAN/conffiles"
    (cd "$root" && find lib usr -type f -print0 | LC_ALL=C sort -z | xargs -0 md5sum >DEBIAN/md5sums)
    VERSION=$version ARCHITECTURE=$(dpkg --print-architecture) MAINTAINER="$name <$email>" \
        INSTALLED_SIZE=$(du -sk --apparent-size "$root" | cut -f 1) LIBRARIES=${libraries#*=} \
        perl -pe 's/\$\{(\w+)\}/$ENV{$1}/g' packaging/debian/control >"$root/DEBIAN/control"
    dpkg-deb --root-owner-group -Zxz --build "$root" "$work/packages" >/dev/null
}

stage
build_tarball
python3 packaging/build_wheel.py "$prefix" "$version" "$work/packages"
if command -v dpkg-shlibdeps >/dev/null; then
    build_deb
else
    echo "esker: the Debian package is skipped: it needs dpkg-dev" >&2
fi
(cd "$work/packages" && sha256sum esker* >SHA256SUMS)

# Packages of an earlier build would make `esker-*.whl` ambiguous.
rm -f "$output"/esker-*-linux-*.tar.gz "$output"/esker-*.whl "$output"/esker_*.deb
for package in "$work"/packages/*; do
    mv "$package" "$output"
    echo "$output/${package##*/}"
done
