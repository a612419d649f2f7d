#!/usr/bin/env bash
# Prints cargo's target directory, which CARGO_TARGET_DIR or a setting may have moved.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
"${CARGO:-cargo}" metadata --no-deps --offline --format-version 1 |
    sed 's/.*"target_directory":"\([^"]*\)".*/\1/'
