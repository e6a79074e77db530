# Runs recipes of the justfile in one job with its own cache.
name: Checks

on:
  workflow_call:
    inputs:
      name: { type: string, required: true }
      recipes: { type: string, required: true }

jobs:
  run:
    name: ${{ inputs.name }}
    runs-on: ubuntu-latest
    timeout-minutes: 120
    # `--init` reaps the processes that the tests orphan. Some tests mount disks and create namespaces.
    container:
      image: rust:1.95-bookworm
      options: --init --privileged
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-go@v5
        with:
          go-version-file: benches/system/compat/etcd-client/go.mod
          cache-dependency-path: benches/**/go.sum
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ inputs.name }}
      - name: Install the tools
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update && apt-get install -y --no-install-recommends python3-dev python3-venv
          .ci/install.sh --all
      - uses: mamba-org/setup-micromamba@v2
        if: inputs.name == 'deployment' || inputs.name == 'lint' || inputs.name == 'compatibility'
      - name: Install the fuzzer
        if: inputs.name == 'fuzz'
        run: rustup toolchain install nightly && cargo install --locked cargo-fuzz
      - run: target/tools/bin/just ${{ inputs.recipes }}
