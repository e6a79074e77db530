#!/usr/bin/env bash
# Compiles a crate outside of the workspace that uses the test cluster as docs/library.md advises.
#
#   tools/scripts/downstream.sh [check|test]      the Cargo command to run; check is the default
#
# Such a crate does not get the workspace's [patch], so the broker is compiled with the published `raft-proto`.
set -euo pipefail
repository=$(cd "$(dirname "$0")/../.." && pwd)
crate=$(mktemp -d)
trap 'rm -rf "$crate"' EXIT

mkdir "$crate/tests"
cp "$repository/broker/examples/retry_test.rs" "$crate/tests"
# The lock file keeps the versions of all other dependencies.
cp "$repository/Cargo.lock" "$crate"
cat > "$crate/Cargo.toml" << END
[package]
name = "downstream"
edition = "2024"

[dev-dependencies]
$(sed -n "/^sequor-broker = /s|…|$repository|p" "$repository/docs/library.md")
sequor-client = $(sed -n 's/^version = //p' "$repository/Cargo.toml")
thiserror = "2"
tokio = { version = "1", features = ["rt", "macros", "time"] }

[patch.crates-io]
sequor-client = { path = "$repository/client" }
END

cd "$crate"
cargo "${1:-check}" --tests --target-dir "${CARGO_TARGET_DIR:-$repository/target}"
# The check above proves nothing unless it used the published crate.
grep -A2 '^name = "raft-proto"' Cargo.lock | grep '^source = "registry' > /dev/null
