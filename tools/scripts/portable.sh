#!/usr/bin/env bash
# A rustc wrapper that makes sequor's crates use their code for macOS on Linux: see docs/platforms.md.
#
#   RUSTC_WORKSPACE_WRAPPER=$PWD/tools/scripts/portable.sh cargo build
exec "$@" --cfg sequor_portable
