#!/usr/bin/env bash
# Compares Durable Streams servers under the same load, alternating: sequor (three brokers and a gateway on this
# machine), the protocol's Rust server (one node), and its reference server (one Node.js process, in memory).
#
#   benches/perf/http.sh [--rounds N] [--seconds S] [--topics N] [--readers N] [--only sequor,rust,reference]
#
# Each of 256 connections is a producer that sends one 100-byte message with a sequence number per request. sequor and
# the Rust server fsync before they acknowledge. Set PROGRAMS=DIR to use prebuilt binaries: sequor and
# examples/load.
set -euo pipefail
cd "$(dirname "$0")/../.."
source benches/peers/lib.bash
unset SEQUOR_CONTEXT

rounds=3 seconds=10 topics=16 readers=1000 only=sequor,rust,reference
while [ $# -gt 1 ]; do
    case $1 in
        --rounds) rounds=$2 ;;
        --seconds) seconds=$2 ;;
        --topics) topics=$2 ;;
        --readers) readers=$2 ;;
        --only) only=$2 ;;
        *) break ;;
    esac
    shift 2
done
[ $# -eq 0 ] || { sed -n 's/^# \{0,1\}//p' "$0" >&2; exit 2; }

programs=$(realpath -m "${PROGRAMS:-${CARGO_TARGET_DIR:-target}/release}")
[ -n "${PROGRAMS:-}" ] ||
    cargo build --locked --release -p sequor -p sequor-gateway --features full --bins --example load
peer=$PEERS_HOME/durable-streams/bin/durable-streams-server
if [[ $only = *rust* && ! -x $peer ]]; then
    cargo install --quiet --locked durable-streams --version 0.1.5 --root "$PEERS_HOME/durable-streams"
fi
reference=$PEERS_HOME/durable-streams-reference
if [[ $only = *reference* && ! -d $reference/node_modules ]]; then
    mkdir -p "$reference"
    npm install --prefix "$reference" --silent --no-audit --no-fund @durable-streams/server@0.3.7
fi

scratch=$(mktemp -d)
children=()
stop() {
    [ ${#children[@]} -eq 0 ] || kill "${children[@]}" 2> /dev/null || true
    wait 2> /dev/null || true
    children=()
}
trap 'stop; rm -rf "$scratch"' EXIT
ulimit -n "$(ulimit -Hn)"

measure() {
    printf '%-10s ' "$1"
    [ "$seconds" = 0 ] ||
        "$programs/examples/load" "$2" --in-flight 256 --topics "$topics" --seconds "$seconds" | tr '\n' ' '
    "$programs/examples/load" "$2" --readers "$readers"
}

# Measures a single-process server. Arguments: its name, its port and its command.
measure_single_process() {
    local name=$1 port=$2
    shift 2
    "$@" > "$scratch/log" 2>&1 &
    children+=($!)
    until curl -so "$scratch/response" "http://127.0.0.1:$port/"; do sleep 0.1; done
    measure "$name" "http://127.0.0.1:$port/v1/stream"
    stop
}

start_reference='
    import { DurableStreamTestServer } from "@durable-streams/server"
    await new DurableStreamTestServer({ port: +process.argv[1] }).start()'

for _ in $(seq "$rounds"); do
    read -r port broker <<< "$(free_ports 4 | cut -d ' ' -f 1,2)"
    rm -rf "$scratch"/{cluster,rust}
    if [[ $only = *sequor* ]]; then
        mkfifo "$scratch/ready"
        "$programs/sequor" dev --data "$scratch/cluster" --listen "127.0.0.1:$broker" -o json > "$scratch/ready" &
        children+=($!)
        read -r < "$scratch/ready"
        rm "$scratch/ready"
        "$programs/sequor" gateway --context "$scratch/cluster/context.toml" --listen "127.0.0.1:$port" \
            2> "$scratch/log" &
        children+=($!)
        until grep -q 'topics are at' "$scratch/log"; do sleep 0.1; done
        measure sequor "http://127.0.0.1:$port/v1/log"
        stop
    fi
    [[ $only != *rust* ]] || measure_single_process rust "$port" "$peer" --port "$port" --data-dir "$scratch/rust"
    [[ $only != *reference* ]] || (cd "$reference" &&
        measure_single_process reference "$port" "$(type -P node)" --input-type module -e "$start_reference" "$port")
done
