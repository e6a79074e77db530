#!/usr/bin/env bash
# Differential test: starts etcd and a sequor cluster, sends both the same requests, and compares every response.
#
#   benches/system/compat/etcd-differential.sh [--operations N] [--seed N]
#
# etcd's Go client (`benches/system/compat/etcd-client`) sends the requests, to sequor through its gateway. Requires Go.
#
# Set ETCD=PATH to use another etcd than the newest, and PROGRAMS=DIR to use prebuilt sequor binaries.
set -euo pipefail
cd "$(dirname "$0")/../../.."
source benches/peers/lib.bash
if [ -z "${ETCD:-}" ]; then
    benches/peers/etcd-latest.sh install
    ETCD=$PEERS_HOME/etcd
fi
go build -C benches/system/compat/etcd-client -o "$PEERS_HOME/etcd-client" .

programs=${PROGRAMS:-${CARGO_TARGET_DIR:-$PWD/target}/release}
[ -n "${PROGRAMS:-}" ] || cargo build --locked --release -p sequor --features full
scratch=$(mktemp -d)
children=()
trap 'kill "${children[@]}" 2> /dev/null || true; wait; rm -rf "$scratch"' EXIT

read -r port peer_port own_port gateway_port <<< "$(free_ports 4)"
export SEQUOR_GATEWAY_LISTEN=127.0.0.1:$gateway_port
client=http://127.0.0.1:$port peer=http://127.0.0.1:$peer_port
"$ETCD" --data-dir "$scratch/etcd" --listen-client-urls "$client" --advertise-client-urls "$client" \
    --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" --initial-cluster "default=$peer" \
    --logger zap --log-level panic &
children+=($!)
mkfifo "$scratch/ready"
"$programs/sequor" dev --brokers 1 --data "$scratch/sequor" --listen "127.0.0.1:$own_port" -o json > "$scratch/ready" &
children+=($!)
read -r < "$scratch/ready"
"$PEERS_HOME/etcd-client" differential --etcd "127.0.0.1:$port" --sequor "127.0.0.1:$gateway_port" "$@"
