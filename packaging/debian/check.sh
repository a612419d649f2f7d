#!/usr/bin/env bash
# Takes the Debian package through its life: install, run, reinstall, remove, purge, install.
#
# packaging/verify.sh runs this as root in a disposable Debian root with its own network, with
# the package and smoke.sh beside it. No systemd runs there, so the unit's command is run directly.
set -Eeuo pipefail
trap 'echo "esker: check.sh:$LINENO failed: $BASH_COMMAND" >&2' ERR
cd "$(dirname "${BASH_SOURCE[0]}")"

readonly UNIT=/lib/systemd/system/esker.service

unit_setting() {
    sed -n "s/^$1=//p" "$UNIT"
}

as_service_user() {
    exec setpriv --reuid "$(unit_setting User)" --regid "$(unit_setting Group)" --clear-groups \
        --no-new-privs --bounding-set -all "$@"
}

# Starts the unit's command with the unit's environment, runs the arguments, and stops it.
with_service() {
    local node line
    mkfifo output
    as_service_user bash -ac ". $(unit_setting EnvironmentFile); exec $(unit_setting ExecStart)" \
        >output 2>>log &
    node=$!
    exec 3<output
    rm output
    if ! read -r -t 60 -u 3 line || [[ $line != "ready: node at "*" store "* ]]; then
        cat log >&2
        return 1
    fi
    echo "esker.service: $line"
    "$@"
    kill "$node"
    wait "$node"
}

has_the_key() {
    [[ $(esker kv get kept) == yes ]]
}

if command -v cc c++ gcc clang rustc; then
    echo "esker: this root has a compiler" >&2
    exit 1
fi

# dpkg, unlike apt, fails if the minimal system does not satisfy Depends.
dpkg --install esker_*.deb
[[ -z $(dpkg --verify esker) ]]
[[ $(stat -c '%U %a' /var/lib/esker) == "esker 700" ]]
[[ -s /usr/share/man/man1/esker.1.gz && -s /usr/share/man/man1/esker-start.1.gz ]]
[[ -s /usr/share/esker/monitoring/alerts.yml && -s /usr/share/esker/monitoring/grafana.json ]]
[[ -s /usr/share/zsh/vendor-completions/_esker ]]
[[ -s /usr/share/fish/vendor_completions.d/esker.fish ]]
bash -ec '. /usr/share/bash-completion/completions/esker; complete -p esker >/dev/null'
(as_service_user ./smoke.sh)
with_service esker kv put kept yes

# The commented settings are valid, and an edited configuration survives an upgrade.
sed -i 's/^#\([a-z]\)/\1/' /etc/esker/esker.toml
dpkg --install esker_*.deb
grep -q '^memory-mib' /etc/esker/esker.toml
with_service has_the_key

dpkg --remove esker
[[ ! -e /usr/bin/esker && -e /etc/esker/esker.toml ]]
dpkg --purge esker
[[ ! -e /etc/esker && ! -e /etc/default/esker ]]
dpkg --install esker_*.deb
with_service has_the_key
