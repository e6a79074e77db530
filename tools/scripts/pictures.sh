#!/usr/bin/env bash
# Regenerates the README's pictures in docs/images. Look at them before you commit them.
#
#     tools/scripts/pictures.sh target/release              # the directory with `sequor` (feature `gateway`)
#     tools/scripts/pictures.sh target/release failover     # only one picture: `failover` or `throughput`
#
# `failover` needs pngquant, and what tools/gateway/browser/with-cluster.sh lists.
# `throughput` needs a release build and an idle machine.
set -euo pipefail
programs=$(realpath "${1:?usage: tools/scripts/pictures.sh PROGRAMS [failover|throughput]}")
cd "$(dirname "$0")/../.."
mkdir -p docs/images

failover() {
    command -v pngquant > /dev/null || { echo "pngquant is not installed: install it, and try again" >&2; exit 1; }
    tools/gateway/browser/with-cluster.sh "$programs" failover-picture.js docs/images
    pngquant --force --strip --nofs --ext .png docs/images/failover.png
}

throughput() {
    report=$(mktemp -d)
    trap 'rm -rf "$report"' EXIT
    "$programs/sequor" bench --rtt 1ms,5ms,30ms --report "$report"
    cp "$report/throughput.svg" docs/images/throughput.svg
}

case ${2:-} in
    "") failover; throughput ;;
    failover | throughput) "$2" ;;
    *) echo "there is no picture \`$2\`: choose failover or throughput" >&2; exit 2 ;;
esac
