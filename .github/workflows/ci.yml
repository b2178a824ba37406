name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    name: Lint and test
    runs-on: ubuntu-24.04
    timeout-minutes: 75
    # As root on Debian, .ci/run installs its own prerequisites. The Rust version is pinned, because
    # each release adds Clippy lints.
    container:
      image: rust:1.95-bookworm
      # The tests kill servers, so orphaned processes must be reaped.
      options: --init --shm-size 1g
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          debian-packages: false
      - run: .ci/run

  msrv:
    name: Check with the minimum Rust version
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Install the `rust-version` of Cargo.toml
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "${version:?}" --profile minimal --no-self-update
          echo "RUSTUP_TOOLCHAIN=$version" >>"$GITHUB_ENV"
      - uses: Swatinem/rust-cache@v2
        with:
          cache-bin: false
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: cargo check --locked --package toa-outbox --features aws,kafka-vendored,mongodb-cloud-auth,nats,opentelemetry

  # The test servers run only on Linux, so `make test` runs only the tests that need none.
  macos:
    name: Check and test on macOS
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: Swatinem/rust-cache@v2
        with:
          cache-bin: false
          save-if: ${{ github.ref == 'refs/heads/main' }}
      # Also compiles librdkafka and OpenSSL, as packages/build.sh does.
      - run: cargo check --locked --package toa-outbox --features aws,kafka-vendored,mongodb-cloud-auth,nats,opentelemetry
        env:
          PKG_CONFIG: 'false'
      - if: ${{ !cancelled() }}
        run: make test
