#!/usr/bin/env bash
# Regenerates the pictures in docs/images. Look at them before you commit them.
#
#     tools/scripts/pictures.sh target/release              # the directory with `sequor` (feature `full`)
#     tools/scripts/pictures.sh target/release failover     # only one picture: `failover`, `storage` or `throughput`
#
# `failover` and `storage` need pngquant, and what tools/gateway/browser/with-cluster.sh lists.
# `throughput` needs a release build and an idle machine.
set -euo pipefail
programs=$(realpath "${1:?usage: tools/scripts/pictures.sh PROGRAMS [failover|storage|throughput]}")
cd "$(dirname "$0")/../.."
mkdir -p docs/images

screenshot() {
    command -v pngquant > /dev/null || { echo "pngquant is not installed: install it, and try again" >&2; exit 1; }
    tools/gateway/browser/with-cluster.sh "$programs" "$1-picture.js" docs/images
    pngquant --force --strip --nofs --ext .png "docs/images/$1.png"
}

throughput() {
    report=$(mktemp -d)
    trap 'rm -rf "$report"' EXIT
    "$programs/sequor" bench --rtt 1ms,5ms,30ms --report "$report"
    cp "$report/throughput.svg" docs/images/throughput.svg
}

case ${2:-} in
    "") screenshot failover; screenshot storage; throughput ;;
    failover | storage) screenshot "$2" ;;
    throughput) throughput ;;
    *) echo "there is no picture \`$2\`: choose failover, storage or throughput" >&2; exit 2 ;;
esac
