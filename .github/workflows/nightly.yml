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
    timeout-minutes: 150
    container:
      image: rust:1.95-bookworm
      # The tests kill servers, so orphaned processes must be reaped.
      options: --init --shm-size 1g
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: make test-all
