#!/usr/bin/env bash
# Compares the cost of lease keep-alives in etcd and sequor: three nodes each on this machine, one system at a time.
#
#   benches/perf/leases.sh [--leases N] [--clients N] [--ttl SECONDS] [--seconds S] [--appends N]
#
# Prints the number of leases that are alive at the end, the CPU use of the nodes for keep-alives, and the additional
# memory per lease. With --appends N, sequor also handles N records per second. Builds the newest etcd and an etcd
# client, which requires Go.
set -euo pipefail
cd "$(dirname "$0")/../.."
source benches/peers/lib.bash

leases=100000 clients=1000 ttl=60 seconds=60 appends=0
while [ $# -gt 1 ]; do
    case $1 in
        --leases) leases=$2 ;;
        --clients) clients=$2 ;;
        --ttl) ttl=$2 ;;
        --seconds) seconds=$2 ;;
        --appends) appends=$2 ;;
        *) break ;;
    esac
    shift 2
done
[ $# -eq 0 ] || { sed -n 's/^# \{0,1\}//p' "$0" >&2; exit 2; }

benches/peers/etcd-latest.sh install
programs=${CARGO_TARGET_DIR:-$PWD/target}/release
cargo build --locked --release -p sequor -p sequor-lab
scratch=$(mktemp -d)
trap 'exec 3>&- || true; kill $(jobs -p) 2> /dev/null || true; wait; rm -rf "$scratch"' EXIT
(cd benches/peers/etcd.d && go build -o "$scratch/etcd-leases" ./leases)
ulimit -n "$(ulimit -Hn)"

# Total CPU time of the processes in hundredths of a second, and their total RssAnon in kB.
cpu() { for pid in "$@"; do sed 's/.*) //' "/proc/$pid/stat"; done | awk '{ sum += $12 + $13 } END { print sum }'; }
memory() { for pid in "$@"; do grep RssAnon "/proc/$pid/status"; done | awk '{ sum += $2 } END { print sum }'; }

# Measures the cost of the keep-alives:  measure SYSTEM PIDS -- COMMAND...
measure() {
    local system=$1 pids=() before after cpu_before used line
    shift
    while [ "$1" != -- ]; do pids+=("$1"); shift; done
    shift
    before=$(memory "${pids[@]}")
    "$@" --leases "$leases" --clients "$clients" --ttl "$ttl" --seconds "$seconds" | while read -r line; do
        case $line in
            granted*)
                echo "$system: $line" >&2
                cpu_before=$(cpu "${pids[@]}")
                ;;
            alive*)
                used=$(($(cpu "${pids[@]}") - cpu_before)) after=$(memory "${pids[@]}")
                awk -v name="$system" -v alive="${line#alive }" -v used="$used" -v seconds="$seconds" \
                    -v leases="$leases" -v kb=$((after - before)) 'BEGIN {
                        printf "%-8s %10d %14.1f %18d\n", name, alive, used / seconds, kb * 1024 / 3 / leases }'
                ;;
        esac
    done >> "$scratch/results"
}

read -ra ports <<< "$(free_ports 7)"
own="${ports[*]:0:3}"
mkfifo "$scratch/stdin" "$scratch/started"
CLIENT=$own PEER="${ports[*]:3:3}" \
    benches/peers/etcd-latest.sh start "$scratch/etcd" < "$scratch/stdin" > "$scratch/started" &
exec 3> "$scratch/stdin"
read -r line < "$scratch/started"
# shellcheck disable=SC2178 # the array above is local
pids=$(sed 's/.*"processes":\[\(.*\)\].*/\1/' <<< "$line")
sleep 3
# shellcheck disable=SC2086 # one word for each process
measure etcd ${pids//,/ } -- "$scratch/etcd-leases" --endpoints "127.0.0.1:${own// /,127.0.0.1:}"
exec 3>&-
wait

"$programs/sequor" certs init "$scratch/sequor" --listen "127.0.0.1:${ports[6]}" > /dev/null
pids=()
for broker in 1 2 3; do
    "$programs/sequor" serve --config "$scratch/sequor/broker-$broker.toml" --set connections_max=10000 \
        2> "$scratch/broker-$broker.log" &
    pids+=($!)
done
export SEQUOR_CONTEXT=$scratch/sequor/context.toml
until "$programs/sequor" status > /dev/null 2>&1; do sleep 0.2; done
if [ "$appends" -gt 0 ]; then
    yes "a record of about a hundred bytes, of which many are appended while all these leases are kept alive, here" \
        | awk -v rate=$((appends / 10)) '{ print } NR % rate == 0 { fflush(); system("sleep 0.1") }' \
        | "$programs/sequor" append --producer load > /dev/null 2>&1 &
fi
measure sequor "${pids[@]}" -- "$programs/sequor-lab" leases --context "$SEQUOR_CONTEXT"

printf '%-8s %10s %14s %18s\n' "" "alive" "CPU, %" "bytes per lease"
cat "$scratch/results"
