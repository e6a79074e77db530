# Builds and tests the artifacts of a tag, and attaches them to a draft release. It uploads nothing to a registry.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  checks:
    uses: ./.github/workflows/ci.yml

  semver:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      # cargo-semver-checks reads the JSON of only a few versions of rustdoc.
      - run: rustup default 1.95.0
      - run: tools/scripts/semver.sh

  build:
    runs-on: ubuntu-latest
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - run: tools/package/build.sh --twice "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/package/out
          if-no-files-found: error

  trials:
    needs: build
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        command:
          - sudo tools/package/try-deb.sh out
          - sudo tools/package/try-wheel.sh out
          - sudo tools/package/try-emulated.sh out
          - tools/package/try-compose.sh out
          - tools/package/try-crates.sh out
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: release
          path: out
      - run: sudo apt-get update && sudo apt-get install --yes debootstrap systemd-container qemu-user-static kcat
      - run: ${{ matrix.command }}

  draft:
    needs: [checks, semver, trials]
    runs-on: ubuntu-latest
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: release
          path: out
      - name: Create the draft
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { found = $2 == version; next } found' CHANGELOG.md > notes.md
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file notes.md \
            --prerelease=${{ contains(github.ref_name, '-') }} out/*
