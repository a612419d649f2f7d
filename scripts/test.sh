#!/usr/bin/env bash
# Runs the tests of the whole workspace.
set -euo pipefail
exec "${CARGO:-cargo}" test --workspace
