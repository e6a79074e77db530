#!/usr/bin/env bash
# Changes the membership of a cluster under load: from three brokers to five and back, and then replaces each broker.
#
#   benches/system/chaos/membership.sh [--kills]
#
# Prints the duration of each change and the longest write outage. Finally, checks that the log has every appended line
# exactly once and in order. With --kills, the leader is killed and restarted once during each change.
set -euo pipefail
cd "$(dirname "$0")/../../.."
source benches/peers/lib.bash
kills=${1:-}
[ -z "$kills" ] || [ "$kills" = --kills ] || { sed -n 's/^# \{0,1\}//p' "$0" >&2; exit 2; }

cargo build --locked --release -p sequor
sequor=${CARGO_TARGET_DIR:-$PWD/target}/release/sequor
read -ra ports <<< "$(free_ports 8)"
scratch=$(mktemp -d)
cd "$scratch"
touch processes
clean_up() {
    touch stop
    while read -r _ process _; do kill "$process" 2> /dev/null || true; done < processes
    wait
    rm -rf "$scratch"
}
trap clean_up EXIT
export SEQUOR_CONTEXT=$scratch/c/context.toml

# Starts broker $1 with the configuration $2.
start() {
    "$sequor" serve --config "$2" 2>> "log-$1" &
    echo "$1 $! $2" >> processes
}

# shellcheck disable=SC2046 # two words for each broker
"$sequor" certs init c $(printf -- '--listen 127.0.0.1:%s ' "${ports[@]:0:3}") > /dev/null
for id in 1 2 3; do start $id c/broker-$id.toml; done
"$sequor" kv put probe 0 > /dev/null

{ n=0; while [ ! -e stop ]; do seq $n $((n + 49)); n=$((n + 50)); sleep 0.02; done; } |
    "$sequor" append --producer load > appended 2>&1 &
appending=$!
while [ ! -e stop ]; do "$sequor" kv put probe 1 > /dev/null 2>&1 && date +%s%3N; done > written &

# Kills the leader within a second, and restarts it.
kill_leader() {
    sleep "0.$((RANDOM % 10))"
    local leader process config
    leader=$("$sequor" member list | awk '/leader/ { print $1 }')
    read -r _ process config < <(grep "^$leader " processes | tail -n 1) || return 0
    kill -9 "$process"
    sleep 1
    start "$leader" "$config"
}

step() {
    local started
    started=$(date +%s%3N)
    [ -z "$kills" ] || kill_leader 2> /dev/null &
    "$@" >> steps 2>&1 || { cat steps >&2; exit 1; }
    echo "$started $(date +%s%3N) $*" >> changes
    sleep 2
}
join() { start "$1" "c/member-$1/broker-$1.toml" && "$sequor" member promote "$1"; }
add() { "$sequor" member add c "127.0.0.1:${ports[$1 - 1]}" && join "$1"; }
remove() { "$sequor" member remove "$1"; }
replace() { "$sequor" member replace c "$1" "127.0.0.1:${ports[$2 - 1]}" && join "$2"; }

step add 4
step add 5
step remove 4
step remove 5
step replace 1 6
step replace 2 7
step replace 3 8
touch stop
wait $appending
while read -r started ended change; do
    awk -v from="$started" -v until="$((ended + 2000))" -v took="$((ended - started))" -v change="$change" '
        last && $1 > from && last < until && $1 - last > gap { gap = $1 - last }
        { last = $1 }
        END { printf "%-12s took %5d ms; longest write outage %4d ms\n", change, took, gap }' written
done < changes
"$sequor" tail --from 0 --producer load -o raw |
    awk 'NR - 1 != $1 { wrong = 1; exit }
        END { if (wrong) { print "line", NR, "is", $1; exit 1 } print NR, "lines, each exactly once and in order" }'
