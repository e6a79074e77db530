#!/usr/bin/env bash
# pg_recvlogical: if the program at the other end of the pipe dies, the changes that it had not read are lost
#
# Seen with  PostgreSQL 15.18. Needs micromamba.
# Expected   "pg_recvlogical -f - | PROGRAM" gives each new order to a program. A replication slot keeps the changes
#            until they are processed, so a program that was killed and started again gets those that are left.
# Seen       pg_recvlogical writes changes into the pipe, which holds 64 kB, and confirms them to the server every ten
#            seconds, read or not. The program was killed at order 12 or so. It never gets the next ones, up to order
#            50.
# Matters    Each crash or deployment of a slow program can lose hundreds of changes. The log shows a broken pipe at
#            most.
# Do         Ask with pg_logical_slot_peek_changes, and call pg_replication_slot_advance when the changes are processed,
#            as the end of this script does. Or let pg_recvlogical write to a file, which it syncs before it confirms.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill -INT $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge postgresql=15.18
PATH=$work/conda/bin:$PATH

# PostgreSQL refuses to run as root. It listens in the temporary folder alone, so it needs no port.
as=()
if [ "$(id -u)" = 0 ]; then as=(setpriv --reuid nobody --regid nogroup --clear-groups); chown nobody "$work"; fi
"${as[@]}" initdb -D data -U postgres -A trust > initdb.log
"${as[@]}" postgres -D data -c listen_addresses= -c unix_socket_directories="$work" -c wal_level=logical \
  > server.log 2>&1 &
timeout 180 sh -c "until pg_isready -q -h '$work'; do sleep 0.1; done"
export PGHOST=$work PGUSER=postgres PGDATABASE=postgres
sql() { psql -XqAt -c "$1"; }
pg_recvlogical --version
sql 'CREATE TABLE orders (id INT)'
for slot in pipe peek; do sql "SELECT FROM pg_create_logical_replication_slot('$slot', 'test_decoding')"; done

# The program needs a second for each order.
cat > program << 'PROGRAM'
while read -r change; do
  case $change in *INSERT*) sleep 1 < /dev/null; echo "${change##*:}" ;; esac
done
PROGRAM
mkfifo pipe
# start LOG: pg_recvlogical | program > LOG
start() {
  pg_recvlogical -d postgres --slot=pipe --start -f - > pipe 2> receiver.log & receiver=$!
  bash program < pipe > "$1" & program=$!
}
start first
sql 'INSERT INTO orders SELECT generate_series(1, 50)'
sleep 13
kill -KILL "$program"
wait "$program" 2> /dev/null || true
sql 'INSERT INTO orders VALUES (51)'
wait "$receiver" || true
cat receiver.log
start second
timeout 60 sh -c 'until grep -q 51 second; do sleep 0.1; done'
echo "Processed before the program was killed: $(xargs < first)"
echo "Processed after it was started again:    $(xargs < second)"

changes=$(sql "SELECT count(*) FROM pg_logical_slot_peek_changes('peek', NULL, NULL) WHERE data LIKE '%INSERT%'")
again=$(sql "SELECT count(*) FROM pg_logical_slot_peek_changes('peek', NULL, NULL) WHERE data LIKE '%INSERT%'")
echo "With peek: $changes orders, and $again if the program is killed and asks again"
if [ "$(wc -l < first)" -gt 20 ] || [ "$(cat second)" != 51 ] || [ "$again" != 51 ]; then
  echo "This is not what the top of the script says."; exit 1
fi
