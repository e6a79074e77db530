#!/usr/bin/env bash
# A rustc wrapper that compiles sequor's crates with the injected bugs: see docs/testing.md.
#
#   RUSTC_WORKSPACE_WRAPPER=$PWD/tools/scripts/with-bugs.sh cargo build --profile sim -p sequor-lab
#   SEQUOR_BUG=TwoVotes target/sim/sequor-lab simulate --seeds 10000
#
# With SEQUOR_CLIPPY=1, it also runs Clippy, so that `.ci/run` need not check all crates and dependencies a second time.
# Uses bash, because other shells may drop variables with a hyphen in their name, such as CARGO_BIN_EXE_sequor-lab.
if [ -n "${SEQUOR_CLIPPY:-}" ]; then
    exec clippy-driver "$@" --cfg sequor_bugs -D warnings
fi
exec "$@" --cfg sequor_bugs
