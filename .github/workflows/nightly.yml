name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long-tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade tests build an earlier release from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: make test-long

  outside-programs:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: make build
      - run: tests/external/run clients etcd apps backup console
      - if: ${{ !cancelled() }}
        run: make test-sql
      # It fills a tmpfs, which only root may mount.
      - if: ${{ !cancelled() }}
        run: sudo env PATH="$PATH" CI=true ESKER=target/debug/esker unshare --mount tests/external/run monitoring

  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          # cargo cannot fetch from a shallow clone.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: sudo apt-get install --yes --no-install-recommends debootstrap
      - run: make package
      - run: sudo packaging/verify.sh dist
      - run: packaging/verify-source.sh
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: dist
