name: CI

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
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    # .ci/run installs Debian packages as root. `--init` reaps the processes that the tests orphan.
    container:
      image: rust:1.95-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-go@v5
        with:
          go-version-file: benches/system/compat/etcd-client/go.mod
          cache: false
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - name: Install Python
        run: apt-get update && apt-get install -y --no-install-recommends python3-dev python3-venv
      - name: Run all checks
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          .ci/run --all
