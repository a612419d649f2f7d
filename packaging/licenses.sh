#!/usr/bin/env bash
# Prints the licences of everything that the `esker` binary links statically.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

about=$(scripts/cargo-tool.sh cargo-about 0.9.3 --features cli)
"${CARGO:-cargo}" fetch --locked --quiet
"$about" generate --frozen --fail --target "$(rustc --print host-tuple)" \
    --config packaging/licenses/about.toml packaging/licenses/about.hbs
