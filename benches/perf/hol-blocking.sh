#!/usr/bin/env bash
# Measures head-of-line blocking: whether a large request, or many clients, stall a latency probe that repeatedly writes one
# key. Three brokers with default settings and all clients share two CPUs.
#
#   benches/perf/hol-blocking.sh [--quick] [--case LIST] [--keys N] [...]
#
# `--quick` is a one-minute smoke test. `--help` describes the cases and the columns.
# Set PROGRAMS=DIR to use prebuilt sequor binaries.
set -euo pipefail
cd "$(dirname "$0")/../.."
programs=${PROGRAMS:-${CARGO_TARGET_DIR:-$PWD/target}/release}
[ -n "${PROGRAMS:-}" ] || cargo build --locked --release -p sequor-lab
exec taskset -c 0,1 "$programs/sequor-lab" bench hol-blocking "$@"
