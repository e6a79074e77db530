name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  checks:
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: new-seeds
            recipes: long-simulation 100 ${{ github.run_number }}0000
          - name: injected-bugs
            recipes: all-injected-bugs
          - name: long-tests
            recipes: long-tests
          - name: fuzz
            recipes: fuzz
          - name: aging
            recipes: aging 100
          - name: disks
            recipes: disks --seed ${{ github.run_number }}
          - name: kafka-transactions
            recipes: kafka-transactions
          - name: kafka-suites
            recipes: kafka-stalls kafka-suites
          - name: deployment
            recipes: chart compose
    uses: ./.github/workflows/checks.yml
    with:
      name: ${{ matrix.name }}
      recipes: ${{ matrix.recipes }}
