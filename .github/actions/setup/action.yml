name: Set up the build
description: Installs Rust and libclang, and restores RocksDB and the crates from the cache.
runs:
  using: composite
  steps:
    - name: Install Rust and libclang
      shell: bash
      run: |
        version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
        rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
        rustup default "$version"
        sudo apt-get update
        sudo apt-get install --yes --no-install-recommends libclang-dev
    - uses: actions/cache@v4
      with:
        path: |
          ~/.cache/esker
          ~/.cargo/registry
        key: ${{ github.job }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'scripts/rocksdb.sh') }}
        restore-keys: ${{ github.job }}-
