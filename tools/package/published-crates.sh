#!/usr/bin/env bash
# Prints a `--package` option for each crate that is published. `cargo package --workspace` would also take the others.
set -euo pipefail
cargo metadata --no-deps --format-version 1 | python3 -c '
import json, sys
print(*("--package=" + each["name"] for each in json.load(sys.stdin)["packages"] if each["publish"] != []))'
