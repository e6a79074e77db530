#!/usr/bin/env bash
# Checks that the newest dependency versions that Cargo.toml allows build without warnings. See --help.
set -euo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)

usage() {
    cat << 'END'
Usage: tools/scripts/newest.sh

Updates all dependencies in a temporary copy, and builds everything as CI does. Also builds the feature `post-quantum`,
which CI omits. Prints the version changes, and leaves Cargo.lock unchanged.

Exits with 0 if there were no errors or warnings, in which case `cargo update` is safe. CI does not run this script, so
that an upstream release cannot block an unrelated change.
END
}

case ${1:-} in
    '') ;;
    --help) usage; exit ;;
    *) echo "unknown option $1; see --help" >&2; exit 2 ;;
esac

copy=$(mktemp -d)
trap 'rm -rf "$copy"' EXIT
cd "$root"
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$root/target}/newest
git ls-files -z | xargs -0 cp -P --parents -t "$copy"
cd "$copy"
cargo update
cargo clippy --locked --workspace --all-targets -- -D warnings
cargo clippy --locked -p sequor --features post-quantum -- -D warnings
echo "the newest versions build without a warning"
