name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1" # each Monday
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

env:
  CARGO_INCREMENTAL: "0"

jobs:
  # A change gets the two commands of .ci/run. The weekly run adds the steps for a release.
  check:
    name: ./tests/run.sh ${{ matrix.arguments }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        arguments: ${{ fromJSON((github.event_name == 'push' || github.event_name == 'pull_request') && '["", "--checks"]' || '["--all"]') }}
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # some steps compare with earlier commits
          persist-credentials: false
      # The `rust-version` of Cargo.toml.
      - run: rustup toolchain install 1.100 --profile default && rustup default 1.100
      - uses: mamba-org/setup-micromamba@v3
        if: matrix.arguments != ''
        with:
          init-shell: none
      - run: ./tests/run.sh ${{ matrix.arguments }}
