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
    runs-on: ubuntu-26.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        arguments: ${{ fromJSON((github.event_name == 'push' || github.event_name == 'pull_request') && '["", "--checks"]' || '["--all"]') }}
    steps:
      - uses: actions/checkout@v7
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

  # The tests need Linux, so the other systems are only type-checked.
  other-systems:
    name: cargo check on ${{ matrix.system }}
    runs-on: ${{ matrix.system }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        include:
          - {system: windows-latest, targets: --lib}
          - {system: macos-latest, targets: --all-targets}
    env:
      RUSTFLAGS: -Dwarnings
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - run: cargo check --locked --all-features ${{ matrix.targets }}
