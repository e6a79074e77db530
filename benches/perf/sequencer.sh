#!/usr/bin/env bash
# Measures uncached allocations per second from one sequence, with 1 and 64 clients: on sequor, on a compare-and-swap
# counter in etcd, and on a counter row in PostgreSQL with a synchronous standby. Each cell is the median of three
# alternating rounds.
#
#   benches/perf/sequencer.sh [SECONDS_PER_ROUND]
#
# Needs Go and Debian's postgresql. PROGRAMS names a directory with release builds of sequor and sequor-lab.
set -euo pipefail
cd "$(dirname "$0")/../.."
source benches/peers/lib.bash

seconds=${1:-5}
[ -n "${PROGRAMS:-}" ] || cargo build --locked --release -p sequor -p sequor-lab
PATH=$(realpath "${PROGRAMS:-${CARGO_TARGET_DIR:-target}/release}"):$(pg_config --bindir):$PATH
peers=$PWD/benches/peers
"$peers/etcd-latest.sh" install

scratch=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null || true; wait; rm -rf "$scratch"' EXIT
go build -C "$peers/etcd.d" -o "$scratch/etcd-counter" ./counter
chmod a+rwx "$scratch"
cd "$scratch"
read -ra port <<< "$(free_ports 11)"

sequor certs init sequor --listen "127.0.0.1:${port[0]}" > /dev/null
for broker in 1 2 3; do sequor serve --config "sequor/broker-$broker.toml" 2> "broker-$broker.log" & done

# etcd runs until its input is closed, which happens when the trap kills `sleep`.
sleep infinity | CLIENT=${port[*]:3:3} PEER=${port[*]:6:3} "$peers/etcd-latest.sh" start etcd > /dev/null &

unprivileged=()
[ "$(id -u)" -ne 0 ] || unprivileged=(setpriv --reuid postgres --regid postgres --clear-groups)
export PGHOST=127.0.0.1 PGPORT=${port[9]} PGUSER=postgres
"${unprivileged[@]}" initdb --auth trust --username postgres primary > /dev/null
"${unprivileged[@]}" postgres -D primary -k "$scratch" -c 'synchronous_standby_names=*' 2> primary.log &
until pg_isready --quiet; do sleep 0.1; done
"${unprivileged[@]}" pg_basebackup --pgdata standby --write-recovery-conf --checkpoint fast
"${unprivileged[@]}" postgres -D standby -k "$scratch" -p "${port[10]}" 2> standby.log &
psql --quiet -c 'CREATE TABLE counter AS SELECT 0::bigint AS next; CREATE SEQUENCE ids'
[ "$(psql -Atc 'SELECT sync_state FROM pg_stat_replication')" = sync ]

# Each of these functions takes the number of clients as its last argument, and prints allocations per second.
on_sequor() {
    sequor-lab ids --context sequor/context.toml --clients "$1" --seconds "$seconds" | awk '{ print $3 }' | tr -d ,
}
on_etcd() {
    ./etcd-counter -endpoints "127.0.0.1:${port[3]},127.0.0.1:${port[4]},127.0.0.1:${port[5]}" \
        -duration "${seconds}s" -backoff "$1" -clients "$2"
}
on_postgresql() {
    psql --quiet -c 'VACUUM counter'
    PGOPTIONS="-c synchronous_commit=$1" pgbench --no-vacuum --protocol prepared --time "$seconds" --client "$3" \
        --file - <<< "$2" | sed -n 's/^tps = \([0-9]*\).*/\1/p'
}

rows=(sequor 'etcd, compare-and-swap' 'etcd, with up to 100 ms of backoff' 'PostgreSQL, counter row'
    'PostgreSQL, nextval, not replicated')
for round in 1 2 3; do
    echo "round $round of 3" >&2
    for clients in 1 64; do
        on_sequor "$clients" >> "rates-0-$clients"
        on_etcd 0 "$clients" >> "rates-1-$clients"
        on_etcd 100ms "$clients" >> "rates-2-$clients"
        on_postgresql on 'UPDATE counter SET next = next + 1 RETURNING next' "$clients" >> "rates-3-$clients"
        on_postgresql local "SELECT nextval('ids')" "$clients" >> "rates-4-$clients"
    done
done

cell() { sort -n "$1" | xargs | awk '{ print $2 " (" $1 " to " $3 ")" }'; }
printf 'etcd %s, %s\n\n' "$("$peers/etcd-latest.sh" version)" "$(postgres --version)"
printf '| | 1 client | 64 clients |\n|---|---:|---:|\n'
for row in "${!rows[@]}"; do
    echo "| ${rows[row]} | $(cell "rates-$row-1") | $(cell "rates-$row-64") |"
done
