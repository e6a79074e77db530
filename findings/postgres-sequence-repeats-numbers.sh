#!/usr/bin/env bash
# PostgreSQL: after a crash a sequence gives out the same numbers again
#
# Seen with  PostgreSQL 15.18. Needs micromamba.
# Expected   A sequence has holes, but never gives a number twice: nextval is not undone with its transaction.
# Seen       A transaction takes the numbers 1 to 3 and is still open a second later, when the server crashes. The next
#            nextval gives 1. What nextval has done reaches the disk with the next commit on that server, its own or
#            another's.
# Matters    The number may be in use by then: on a printed invoice, in a request to a bank, in the name of a file.
#            Whoever gets it next collides with that, or is taken for a repetition and ignored.
# Do         Commit before a number leaves the database: taken in a transaction of its own, it was not repeated.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill -INT "${server:-}" 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge postgresql=15.18
PATH=$work/conda/bin:$PATH

# PostgreSQL refuses to run as root. It listens in the temporary folder alone, so it needs no port.
as=()
if [ "$(id -u)" = 0 ]; then as=(setpriv --reuid nobody --regid nogroup --clear-groups); chown nobody "$work"; fi
"${as[@]}" initdb -D data -U postgres -A trust > initdb.log
start() {
    setsid "${as[@]}" postgres -D data -c listen_addresses= -c unix_socket_directories="$work" >> server.log 2>&1 &
    server=$!
    timeout 180 sh -c "until pg_isready -q -h '$work'; do sleep 0.1; done"
}
sql() { psql -X -q -A -t -h "$work" -U postgres "$@"; }
crash() { kill -KILL -- "-$server"; wait "$server" 2> /dev/null || true; rm -f data/postmaster.pid; start; }

start
sql -c 'SELECT version()' -c 'CREATE SEQUENCE invoice' -c CHECKPOINT

# A client takes three numbers, and keeps its transaction open.
sql -c BEGIN -c "SELECT nextval('invoice') FROM generate_series(1, 3)" -c 'SELECT pg_sleep(60)' > taken 2> /dev/null &
timeout 180 sh -c 'until [ "$(wc -l < taken)" = 3 ]; do sleep 0.1; done'
sleep 1
crash
echo "taken in an open transaction: $(paste -s -d ' ' taken);" \
    "after the crash: $(sql -c "SELECT nextval('invoice')" | tee next)"

committed=$(sql -c "SELECT nextval('invoice')")
crash
after=$(sql -c "SELECT nextval('invoice')")
echo "taken and committed: $committed; after the crash: $after"
[ "$(paste -s -d ' ' taken) $(cat next)" = "1 2 3 1" ] && [ "$after" -gt "$committed" ] ||
    { echo "This is not what the top of the script says."; exit 1; }
