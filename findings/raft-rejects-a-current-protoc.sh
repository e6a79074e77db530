#!/usr/bin/env bash
# raft 0.7.0 does not build if the variable PROTOC names a current protoc
#
# Seen with  raft 0.7.0, raft-proto 0.7.0, protobuf-build 0.14.1, and the protoc of grpcio-tools 1.86.0. Needs Cargo,
#            and Python with venv, on Linux x86-64 or ARM64.
# Expected   PROTOC selects the compiler, as it does for prost and tonic. Any version since 3.1 works.
# Seen       The build script accepts only the major version 3, and current releases of protoc have two-digit major
#            versions. With the same protoc in PATH, the build falls back to a bundled protoc and succeeds. With PROTOC
#            it fails:
#              PROTOC version not usable
# Matters    A project that sets PROTOC for tonic cannot depend on raft.
# Do         Unset PROTOC and put protoc into PATH, or replace raft-proto with [patch].
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check grpcio-tools==1.86.0
mkdir bin src
printf '#!/bin/sh\nexec "%s/venv/bin/python" -m grpc_tools.protoc "$@"\n' "$work" > bin/protoc
chmod +x bin/protoc
bin/protoc --version

touch src/lib.rs
cat > Cargo.toml << 'END'
[package]
name = "finding"
edition = "2021"

[dependencies]
raft = { version = "=0.7.0", default-features = false, features = ["protobuf-codec"] }
raft-proto = { version = "=0.7.0", default-features = false }

[build-dependencies]
protobuf-build = { version = "=0.14.1", default-features = false }
END
export CARGO_TARGET_DIR=$work/target

if PROTOC=$work/bin/protoc cargo check --quiet 2> with-variable.log; then
    echo "changed: the build with PROTOC succeeds"
    exit 1
fi
grep 'PROTOC version not usable' with-variable.log

PATH=$work/bin:$PATH env -u PROTOC cargo check --quiet
echo "reproduced: the build succeeds with this protoc in PATH, and fails with it in PROTOC"
