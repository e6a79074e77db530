#!/usr/bin/env bash
# Checks that the published crates keep the API of the previous release, unless their version allows a breaking change.
#
#   tools/scripts/semver.sh [BASELINE]        a Git revision. Default: the newest tag before HEAD
#
# Installs cargo-semver-checks into target/tools.
set -euo pipefail
cd "$(dirname "$0")/../.."

[ "$(git rev-parse --is-shallow-repository)" = false ] ||
    { echo 'a shallow clone can lack the previous release: run `git fetch --unshallow --tags`'; exit 1; }
baseline=${1:-$(git describe --tags --abbrev=0 --match 'v[0-9]*' HEAD^ 2> /dev/null || true)}
[ -n "$baseline" ] || { echo "skipped: there is no earlier release"; exit; }

# Prints the part of a manifest's version that a breaking change must increase, such as 0.1 or 2.
series() { sed -En 's/^version = "(0\.[0-9]+|[0-9]+)\..*/\1/p'; }
baseline_series=$(git show "$baseline:Cargo.toml" | series)
[ "$baseline_series" = "$(series < Cargo.toml)" ] || { echo "skipped: this version may break $baseline"; exit; }

cargo install --quiet --locked --debug --root target/tools cargo-semver-checks@0.51.0
# The explicit release type holds a release candidate to the same rule as a release.
target/tools/bin/cargo-semver-checks semver-checks --workspace --default-features --release-type minor \
    --baseline-rev "$baseline"
