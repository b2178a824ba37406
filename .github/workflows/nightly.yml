name: Nightly

on:
  schedule:
    - cron: '17 2 * * *'
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test-all:
    name: All tests, with random seeds
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: rust:1.95-bookworm
      # The tests kill servers, so orphaned processes must be reaped.
      options: --init --shm-size 1g
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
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
      - run: rustup component add clippy
      - run: apt-get update -qq && apt-get install -qq -y --no-install-recommends chromium python3-pip python3-venv default-jdk-headless maven
      - run: make test-all
