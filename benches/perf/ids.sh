#!/usr/bin/env bash
# Measures how fast many processes allocate unique IDs while leaders are killed.
#
#   benches/perf/ids.sh [--processes N] [--count N] [--kills N]
#
# Each process allocates its share of the IDs. Finally, `sequor ids describe --audit` checks the history for duplicates.
set -euo pipefail
cd "$(dirname "$0")/../.."
source benches/peers/lib.bash

processes=8 count=10000000 kills=10
while [ $# -gt 1 ]; do
    case $1 in
        --processes) processes=$2 ;;
        --count) count=$2 ;;
        --kills) kills=$2 ;;
        *) break ;;
    esac
    shift 2
done
[ $# -eq 0 ] || { sed -n 's/^# \{0,1\}//p' "$0" >&2; exit 2; }

cargo build --locked --release -p sequor -p sequor-lab
programs=${CARGO_TARGET_DIR:-$PWD/target}/release
scratch=$(mktemp -d)
trap 'kill -9 $(jobs -p) 2> /dev/null || true; wait; rm -rf "$scratch"' EXIT
read -r port <<< "$(free_ports 1)"
"$programs/sequor" certs init "$scratch/sequor" --listen "127.0.0.1:$port" > /dev/null
export SEQUOR_CONTEXT=$scratch/sequor/context.toml
declare -A brokers
serve() {
    "$programs/sequor" serve --config "$scratch/sequor/broker-$1.toml" 2>> "$scratch/broker-$1.log" &
    brokers[$1]=$!
}
for broker in 1 2 3; do serve "$broker"; done
until "$programs/sequor" status > /dev/null 2>&1; do sleep 0.1; done

echo "one process:"
"$programs/sequor-lab" ids --context "$SEQUOR_CONTEXT" --name alone --count "$count"
echo "$processes processes, $kills leaders killed:"
allocators=()
for _ in $(seq "$processes"); do
    # Small blocks keep allocations in flight when a leader is killed.
    "$programs/sequor-lab" ids --context "$SEQUOR_CONTEXT" --name many --count $((count / processes)) --block 500 &
    allocators+=($!)
done
for _ in $(seq "$kills"); do
    sleep 1
    leader=$("$programs/sequor" status -o json | grep -o '"leader":[0-9]' | head -n 1 | cut -d : -f 2)
    kill -9 "${brokers[$leader]}"
    wait "${brokers[$leader]}" 2> /dev/null || true
    serve "$leader"
done
wait "${allocators[@]}"
"$programs/sequor" ids describe many --audit
