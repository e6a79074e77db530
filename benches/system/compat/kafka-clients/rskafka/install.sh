#!/bin/sh
# Builds the driver with rskafka from crates.io.
set -e
cp -p "$SOURCE/Cargo.toml" "$SOURCE/driver.rs" .
cargo build --quiet --target-dir target
echo "rskafka $(cargo pkgid rskafka | sed 's/.*@//')"
