name: Set up the build
description: Installs the toolchains and libclang, and restores RocksDB and the crates from the cache.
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
    # The scripts install cargo-nextest, linters and servers with it too.
    - uses: mamba-org/setup-micromamba@v2
    - name: Install GCC
      shell: bash
      run: |
        tools=$RUNNER_TEMP/tools
        micromamba create --yes --prefix "$tools" --override-channels --channel conda-forge gcc=16 gxx=16
        printf '%s\n' "CC=$tools/bin/gcc" "CXX=$tools/bin/g++" >>"$GITHUB_ENV"
    - uses: actions/setup-go@v6
      with:
        go-version: "1.27"
        cache: false
    - uses: actions/setup-java@v5
      with:
        distribution: temurin
        java-version: "25"
    - name: Install Maven with the runner's older one
      shell: bash
      working-directory: ${{ runner.temp }}
      run: |
        mvn -q -B dependency:copy -Dartifact=org.apache.maven:apache-maven:3.10.3:tar.gz:bin -DoutputDirectory=.
        tar -xzf apache-maven-3.10.3-bin.tar.gz
        echo "$PWD/apache-maven-3.10.3/bin" >>"$GITHUB_PATH"
    - uses: actions/setup-python@v6
      with:
        python-version-file: .python-version
    - uses: actions/cache@v4
      with:
        path: |
          ~/.cache/esker
          ~/.cargo/registry
        key: ${{ github.job }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'scripts/rocksdb.sh') }}
        restore-keys: ${{ github.job }}-
