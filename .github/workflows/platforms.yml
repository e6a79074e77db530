# The checks of docs/platforms.md.
name: Platforms

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  linux:
    uses: ./.github/workflows/checks.yml
    with:
      name: platforms
      recipes: portable cross-check

  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup default 1.95.0
      - uses: Swatinem/rust-cache@v2
      - run: cargo build --locked -p sequor --features full
      - run: benches/system/portable.py target/debug
      - run: cargo test --locked -p sequor-wal -p sequor-transport -p sequor-client -p sequor-jobs
      - run: cargo test --locked -p sequor-broker-tests --test tests in_process_cluster

  windows:
    runs-on: windows-2025
    timeout-minutes: 60
    steps:
      # Golden files are compared byte for byte.
      - run: git config --global core.autocrlf false
      - uses: actions/checkout@v4
      - run: rustup default 1.95.0
      - uses: Swatinem/rust-cache@v2
      - run: cargo test --locked -p sequor-client
      - run: cargo build --locked -p sequor-jobs
