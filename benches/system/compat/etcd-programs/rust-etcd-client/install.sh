#!/usr/bin/env bash
# Builds the driver with etcd-client from crates.io, which needs protoc.
source "$SOURCE/../../../../peers/lib.bash"
apt_install protobuf-compiler libprotobuf-dev >&2
cp -p "$SOURCE/Cargo.toml" "$SOURCE/driver.rs" .
cargo build --quiet --target-dir target
echo "etcd-client for Rust $(cargo pkgid etcd-client | sed 's/.*@//')"
