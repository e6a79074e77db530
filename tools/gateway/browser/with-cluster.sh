#!/usr/bin/env bash
# Runs a script of this directory with Node.js, against a new `sequor dev` cluster in a temporary directory.
#
#     tools/gateway/browser/with-cluster.sh PROGRAMS SCRIPT [PICTURES]
#
# PROGRAMS is the directory with `sequor` (feature `full`). The script saves its screenshots in PICTURES.
#
# Requires Node.js, Chromium in PATH or in SEQUOR_CHROMIUM, and the packages of package-lock.json from npm.
set -euo pipefail
PATH=$(realpath "$1"):$PATH
PICTURES=${3:+$(realpath -m "$3")}
cd "$(dirname "$0")"
source ../../../benches/peers/lib.bash
unset SEQUOR_CONTEXT
command -v npm > /dev/null || apt_install nodejs npm
command -v "${SEQUOR_CHROMIUM:-chromium}" > /dev/null || apt_install chromium
SEQUOR_CHROMIUM=$(command -v "${SEQUOR_CHROMIUM:-chromium}")

scratch=$(mktemp -d)
trap 'sequor dev --stop --data "$scratch/sequor-dev" > /dev/null 2>&1 || true; rm -rf "$scratch"' EXIT
cp package.json package-lock.json ./*.js "$scratch"
npm ci --prefix "$scratch" --no-audit --no-fund --loglevel error

cd "$scratch"
read -ra ports <<< "$(free_ports 4)"
SEQUOR_GATEWAY_LISTEN=127.0.0.1:${ports[3]} sequor dev --detach --listen "127.0.0.1:${ports[0]}" \
    --set segment_bytes=8388608
export PICTURES SEQUOR_CHROMIUM PAGE=http://127.0.0.1:${ports[3]}/
command node --test-reporter=spec "$2"
