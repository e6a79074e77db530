#!/usr/bin/env bash
# Compares lock takeover time after the holder dies in etcd and sequor: three nodes each on this machine, alternating.
#
#   benches/perf/lock-takeover.sh [--ttl SECONDS] [--rounds N]
#
# Prints the time from the kill to the next holder's first write, for two cases: killing the command that runs under the
# lock, and killing the holder itself, in which case the lease must expire. Uses Debian's etcd.
set -euo pipefail
cd "$(dirname "$0")/../.."
source benches/peers/lib.bash

ttl=5 rounds=5
while [ $# -gt 1 ]; do
    case $1 in
        --ttl) ttl=$2 ;;
        --rounds) rounds=$2 ;;
        *) break ;;
    esac
    shift 2
done
[ $# -eq 0 ] || { sed -n 's/^# \{0,1\}//p' "$0" >&2; exit 2; }

benches/peers/etcd.sh install
apt_install etcd-client
cargo build --locked --release -p sequor
export PATH=${CARGO_TARGET_DIR:-$PWD/target}/release:$PATH
scratch=$(mktemp -d)
trap 'exec 3>&- || true; kill $(jobs -p) 2> /dev/null || true; wait; rm -rf "$scratch"' EXIT

read -ra ports <<< "$(free_ports 7)"
clients="${ports[*]:0:3}"
export ETCDCTL_API=3 ETCDCTL_ENDPOINTS="127.0.0.1:${clients// /,127.0.0.1:}"
mkfifo "$scratch/stdin" "$scratch/started" "$scratch/ready"
CLIENT=$clients PEER="${ports[*]:3:3}" \
    benches/peers/etcd.sh start "$scratch/etcd" < "$scratch/stdin" > "$scratch/started" &
exec 3> "$scratch/stdin"
read -r < "$scratch/started"
until etcdctl put ready yes > /dev/null 2>&1; do sleep 0.1; done
sequor dev --data "$scratch/sequor" --listen "127.0.0.1:${ports[6]}" -o json > "$scratch/ready" 3>&- &
read -r < "$scratch/ready"
export SEQUOR_CONTEXT=$scratch/sequor/context.toml

# Runs a command under a lock.
under_lock() {
    case $1 in
        etcd) exec etcdctl lock --ttl "$ttl" "$2" -- sh -c "$3" ;;
        sequor) exec sequor lock --ttl "${ttl}s" "$2" -- sh -c "$3" ;;
    esac
}

write() {
    case $1 in
        etcd) echo "etcdctl put written yes" ;;
        sequor) echo "sequor kv put written yes" ;;
    esac
}

# Kills the holder or its command, and prints the milliseconds until a waiter has acquired the lock and written.
take_over() {
    local system=$1 death=$2 name=$3 holder victim killed_at
    rm -f "$scratch/held" "$scratch/written"
    under_lock "$system" "$name" "echo \$\$ > $scratch/held.new; mv $scratch/held.new $scratch/held; exec sleep 1000" \
        > /dev/null 2>&1 3>&- &
    holder=$!
    until [ -e "$scratch/held" ]; do sleep 0.01; done
    under_lock "$system" "$name" \
        "$(write "$system") && date +%s%N > $scratch/written.new; mv $scratch/written.new $scratch/written" \
        > /dev/null 2>&1 3>&- &
    # Leases are renewed every few seconds. The kill happens at a random time between two renewals.
    sleep "$((1 + RANDOM % ttl)).$((RANDOM % 10))"
    victim=$holder
    [ "$death" = command ] && victim=$(< "$scratch/held")
    killed_at=$(date +%s%N)
    kill -9 "$victim"
    until [ -e "$scratch/written" ]; do sleep 0.01; done
    kill -9 "$(< "$scratch/held")" 2> /dev/null || true
    echo "$death $system $((($(< "$scratch/written") - killed_at) / 1000000))"
}

for round in $(seq "$rounds"); do
    for death in command holder; do
        for system in etcd sequor; do
            echo "round $round of $rounds: $system, the $death dies" >&2
            take_over "$system" "$death" "lock-$death-$round" 2> /dev/null
        done
    done
done > "$scratch/results"

echo "Milliseconds from the kill to the next holder's first write, with a TTL of $ttl s."
sort -k 1,2 -k 3,3g "$scratch/results" | awk '
    { id = $1 " " $2; all[id, ++count[id]] = $3 }
    END {
        printf "%-10s %12s %12s %12s %12s\n", "killed", "etcd", "max", "sequor", "max"
        for (i = split("command holder", deaths, " "); i > 0; i--) {
            etcd = deaths[i] " etcd"; sequor = deaths[i] " sequor"
            printf "%-10s %12d %12d %12d %12d\n", deaths[i],
                all[etcd, int((count[etcd] + 1) / 2)], all[etcd, count[etcd]],
                all[sequor, int((count[sequor] + 1) / 2)], all[sequor, count[sequor]]
        }
    }'
