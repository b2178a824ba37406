name: Weekly

on:
  schedule:
    - cron: '43 5 * * 6'
  workflow_dispatch:

permissions:
  contents: read

jobs:
  make:
    name: make ${{ matrix.target }}
    strategy:
      fail-fast: false
      matrix:
        target: [release-check, soak]
    runs-on: ubuntu-24.04
    # The maximum on GitHub's runners.
    timeout-minutes: 360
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
          # GitHub evicts a cache that is unused for a week.
          cache: false
      - run: make ${{ matrix.target }}
