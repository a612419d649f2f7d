#!/usr/bin/env bash
# Tests the console in headless Chromium.
#
#   tests/console/run.sh ESKER [--screenshots DIR] [--only failures|hot-ranges|scale]
#
# Takes `chromium` from the PATH, or installs Debian's package, which needs root. Playwright and gRPC
# come from PyPI, and are kept outside the clone.
set -euo pipefail

if (($# < 1)); then
    echo "usage: tests/console/run.sh ESKER [--screenshots DIR] [--only failures|hot-ranges|scale]" >&2
    exit 2
fi
cache=${XDG_CACHE_HOME:-$HOME/.cache}/esker/console

if ! command -v chromium >/dev/null &&
    ! { apt-get -qq update && apt-get -qq install --no-install-recommends chromium; } >&2; then
    echo "console: Chromium could not be installed; put chromium on the PATH" >&2
    exit 1
fi
[[ -x $cache/bin/pip ]] || python3 -m venv "$cache"
"$cache/bin/pip" install --quiet --disable-pip-version-check --retries 1 \
    playwright==1.66.1 grpcio==1.86.1 grpcio-tools==1.86.1
PYTHONDONTWRITEBYTECODE=1 "$cache/bin/python" "$(dirname "${BASH_SOURCE[0]}")/browser.py" "$@"
