name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  checks:
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: lint
            recipes: >-
              fmt links book target/book scripts dependencies advisories manifests boundaries clippy rustdoc
              fuzz-targets other-builds references
          - name: test
            recipes: test
          - name: simulation
            recipes: injected-bug simulate 4
          - name: clients
            recipes: examples example-service crates python web-ui http-clients typescript python go java
          - name: compatibility
            recipes: kafka-clients etcd-differential etcd-programs migration-tools debezium
          - name: chaos
            recipes: chaos-jobs upgrade runbooks networks aging
    uses: ./.github/workflows/checks.yml
    with:
      name: ${{ matrix.name }}
      recipes: ${{ matrix.recipes }}
