#!/usr/bin/env bash
# Opens the web UI of a real `sequor dev` in headless Chromium, and presses its buttons.
#
#     tools/gateway/browser/run.sh target/debug             # the directory with `sequor` (feature `full`)
#     tools/gateway/browser/run.sh target/debug pictures    # also saves screenshots in this directory
#
# `with-cluster.sh` lists the requirements.
exec "$(dirname "$0")/with-cluster.sh" "$1" page.test.js "${2:-}"
