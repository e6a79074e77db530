#!/usr/bin/env bash
# Compiles and links for another operating system, with zig as the C toolchain. It runs none of the results.
#
#     tools/scripts/cross-check.sh macos      # the program and the test cluster
#     tools/scripts/cross-check.sh windows    # the client libraries
#
# Requires rustup and python3, and installs the other tools into target/zig.
set -euo pipefail
cd "$(dirname "$0")/../.."

case ${1:-} in
    macos) target=aarch64-apple-darwin ;;
    windows) target=x86_64-pc-windows-gnu ;;
    *) sed -n '2,/^[^#]/s/^# \{0,1\}//p' "$0"; exit 2 ;;
esac

rustup --quiet target add "$target"
[ -x target/zig/bin/python ] || python3 -m venv target/zig
target/zig/bin/pip install --quiet --disable-pip-version-check ziglang==0.17.1 cargo-zigbuild==0.24.1
export PATH=$PWD/target/zig/bin:$PATH RUSTFLAGS='-Copt-level=0 -Dwarnings'

if [ "$1" = macos ]; then
    # The database drivers link to Apple's frameworks, which zig does not include, so they are only checked.
    cargo-zigbuild clippy --locked --target "$target" -p sequor --features full
    cargo-zigbuild zigbuild --locked --target "$target" -p sequor
else
    cargo-zigbuild zigbuild --locked --target "$target" -p sequor-client --all-targets
    # The tests of this crate need the broker.
    cargo-zigbuild clippy --locked --target "$target" -p sequor-jobs
fi
