# Separate from CI, so that a new advisory does not fail unrelated pull requests.
name: Advisories

on:
  push:
    branches: [main]
    paths: ['**/Cargo.toml', Cargo.lock, deny.toml, .github/workflows/advisories.yml]
  pull_request:
    paths: ['**/Cargo.toml', Cargo.lock, deny.toml, .github/workflows/advisories.yml]
  schedule:
    - cron: '29 4 * * *'
  workflow_dispatch:

permissions:
  contents: read

jobs:
  cargo-deny:
    name: Check Cargo.lock against RustSec
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          rust-version: stable
          command: check advisories
