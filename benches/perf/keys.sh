#!/usr/bin/env bash
# Compares the key-value performance of etcd and sequor: three nodes each on this machine, same workload, alternating.
#
#   benches/perf/keys.sh [--rounds N] [--keys N] [--watchers N] [--in-flight LIST] [--seconds S]
#
# Prints the median throughput of each operation, and the final and peak memory of the largest node. The operations
# create new versions of existing keys: 200,000 in about ten seconds. Builds the newest etcd, which requires Go. Set
# PEER=etcd to use Debian's etcd.
set -euo pipefail
cd "$(dirname "$0")/../.."
source benches/peers/lib.bash

rounds=3 keys=10000 watchers=0 in_flight=1,256 seconds=5
while [ $# -gt 1 ]; do
    case $1 in
        --rounds) rounds=$2 ;;
        --keys) keys=$2 ;;
        --watchers) watchers=$2 ;;
        --in-flight) in_flight=$2 ;;
        --seconds) seconds=$2 ;;
        *) break ;;
    esac
    shift 2
done
[ $# -eq 0 ] || { sed -n 's/^# \{0,1\}//p' "$0" >&2; exit 2; }

peer=benches/peers/${PEER:-etcd-latest}.sh
"$peer" install
apt_install protobuf-compiler libprotobuf-dev
target=${CARGO_TARGET_DIR:-$PWD/target}
cargo build --locked --release -p sequor-lab
CARGO_TARGET_DIR=$target/peer-driver cargo build --locked --release --no-default-features \
    --manifest-path benches/peers/driver/Cargo.toml
scratch=$(mktemp -d)
trap 'exec 3>&- || true; wait; rm -rf "$scratch"' EXIT

# Prints the largest RssAnon among the given /proc/PID directories, in MB.
memory() {
    sed -n 's/^RssAnon:[[:space:]]*\([0-9]*\) kB/\1/p' "${@/%//status}" | sort -n | tail -n 1 |
        awk '{ print $1 / 1000 }'
}

# Samples `memory` until it is killed. The arguments are a command that lists the processes for each sample.
# shellcheck disable=SC2046 # one word for each process
sample() { while sleep 0.3; do memory $("$@") || true; done > "$scratch/sampled" 2> /dev/null; }

# Stops sampler $2, and records the peak memory of system $1.
peak() {
    kill "$2"
    wait "$2" 2> /dev/null || true
    echo "$1 peak_mb $(sort -g "$scratch/sampled" | tail -n 1)" >> "$scratch/results"
}

etcd() {
    local ports clients processes points sampling
    read -ra ports <<< "$(free_ports 6)"
    clients="${ports[*]:0:3}"
    mkfifo "$scratch/stdin"
    CLIENT=$clients PEER="${ports[*]:3:3}" \
        "$peer" start "$scratch/etcd" < "$scratch/stdin" > "$scratch/started" &
    exec 3> "$scratch/stdin"
    until grep -q processes "$scratch/started"; do
        kill -0 $! || { echo "$peer did not start" >&2; exit 1; }
        sleep 0.1
    done
    processes=$(sed 's/.*"processes":\[\(.*\)\].*/\1/' "$scratch/started")
    points=1x${in_flight//,/,1x}
    # shellcheck disable=SC2086 # one word for each process
    sample printf '/proc/%s ' ${processes//,/ } &
    sampling=$!
    "$target/peer-driver/release/peer-driver" etcd --endpoint "127.0.0.1:${clients// /,127.0.0.1:}" --keys "$keys" \
        --point "$points" --size 256 --seconds "$seconds" --watchers "$watchers" --process "$processes" \
        > "$scratch/output"
    peak etcd $sampling
    # shellcheck disable=SC2046,SC2086 # one word for each process
    echo "etcd memory_mb $(memory $(printf '/proc/%s ' ${processes//,/ }))" >> "$scratch/results"
    sed -n 's/^{"watchers".*"p50_us":\([0-9]*\).*/etcd watched_us \1/p' "$scratch/output" >> "$scratch/results"
    grep -o '"records_per_s":[0-9.]*' "$scratch/output" | cut -d : -f 2 | paste -d ' ' "$scratch/names" - \
        | sed 's/^/etcd /' >> "$scratch/results"
    exec 3>&-
    wait
    rm -r "$scratch/etcd" "$scratch/stdin"
}

sequor() {
    "$target/release/sequor-lab" bench kv --keys "$keys" --in-flight "$in_flight" --seconds "$seconds" \
        --watchers "$watchers" -o json > "$scratch/output" &
    local lab=$! sampling
    sample sh -c "pgrep -P $lab | sed 's|^|/proc/|'" &
    sampling=$!
    wait $lab
    peak sequor $sampling
    sed -n 's/.*"memory_after":\([0-9]*\).*/\1/p' "$scratch/output" \
        | awk '{ print "sequor memory_mb", $1 / 1e6 }' >> "$scratch/results"
    sed -n 's/.*"watched":{[^}]*"p50_us":\([0-9]*\).*/sequor watched_us \1/p' "$scratch/output" >> "$scratch/results"
    grep -o '"ops_per_s":[0-9.]*' "$scratch/output" | cut -d : -f 2 | paste -d ' ' "$scratch/names" - \
        | sed 's/^/sequor /' >> "$scratch/results"
}

for op in put get txn; do
    for number in ${in_flight//,/ }; do echo "${op}_x$number"; done
done > "$scratch/names"
for round in $(seq "$rounds"); do
    for system in etcd sequor; do
        echo "round $round of $rounds: $system" >&2
        "$system"
    done
done

# Prints the medians, and the ratio of sequor to etcd.
sort -k 2,2 -k 1,1 -k 3,3g "$scratch/results" | awk '
    { id = $2 " " $1; if (!(id in count)) order[++names] = $2; all[id, ++count[id]] = $3 }
    function median(id) { return all[id, int((count[id] + 1) / 2)] }
    END {
        printf "%-12s %12s %12s %8s\n", "", "etcd", "sequor", "ratio"
        for (i = 1; i <= names; i++) {
            if (order[i] in seen) continue
            seen[order[i]]; etcd = median(order[i] " etcd"); sequor = median(order[i] " sequor")
            printf "%-12s %12.0f %12.0f %8.2f\n", order[i], etcd, sequor, sequor / etcd
        }
    }'
