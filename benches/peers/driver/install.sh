#!/usr/bin/env bash
# Builds the driver, after installing protoc for the etcd client and the zlib headers for the Kafka client.
source "$(dirname "$0")/../lib.bash"
apt_install protobuf-compiler libprotobuf-dev zlib1g-dev
cd "$(dirname "$0")"
cargo build --release --locked || skip "the driver: cargo build failed"
