name: Set up the tests
description: Installs the toolchains that the tests need into a Rust container.

inputs:
  debian-packages:
    description: Also install the Debian packages. Not needed for .ci/run, which installs its own.
    default: 'true'
  cache:
    description: Cache the Cargo registry and the compiled dependencies.
    default: 'true'

runs:
  using: composite
  steps:
    - uses: actions/setup-node@v6
      with:
        node-version: 20
        package-manager-cache: false
    - uses: actions/setup-go@v6
      with:
        go-version: stable
        cache: false
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    - run: rustup component add clippy rustfmt
      shell: bash
    - if: inputs.debian-packages == 'true'
      run: |
        apt-get update -qq
        apt-get install -qq -y --no-install-recommends chromium python3-pip python3-venv default-jdk-headless maven
      shell: bash
    # Do not cache .servers: .ci/run checks that `cargo demo` and `cargo test` pass without it.
    - if: inputs.cache == 'true'
      uses: Swatinem/rust-cache@v2
      with:
        cache-bin: false
        cache-on-failure: true
        # Pull requests read the cache of main. Their own would evict it.
        save-if: ${{ github.ref == 'refs/heads/main' }}
