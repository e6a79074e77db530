#!/usr/bin/env bash
# PostgreSQL: changes read from a replication slot are lost with a ROLLBACK, and come again after a COMMIT and a crash
#
# Seen with  PostgreSQL 15.18. Needs micromamba.
# Expected   A relay copies changes with INSERT INTO ... SELECT ... FROM pg_logical_slot_get_changes(...). The slot and
#            the copy are in one server and one transaction, so each change is copied once: both move, or neither.
# Seen       The slot moves at once, and belongs to no transaction. After a ROLLBACK it has moved all the same, and
#            nobody gets the changes any more. After a COMMIT its new position is only in memory, until the next
#            checkpoint. If the server crashes before that, it gives the same changes again.
# Matters    An outbox or an audit table has gaps and duplicates. One error in the same transaction is enough for a gap.
# Do         Read with pg_logical_slot_peek_changes, and write the lsn of the last COMMIT that it shows into a table, in
#            the same transaction. Begin each attempt with pg_replication_slot_advance to the lsn in that table.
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
start() {
  "${as[@]}" postgres -D data -c wal_level=logical -c listen_addresses= -c unix_socket_directories="$work" \
    > server.log 2>&1 &
  timeout 120 sh -c "until pg_isready -q -h '$work'; do sleep 0.1; done"
}
sql() { psql -qAt -h "$work" -U postgres -v ON_ERROR_STOP=1 "$@"; }
copy="INSERT INTO copies SELECT data FROM pg_logical_slot_get_changes('relay', NULL, NULL)
  WHERE data LIKE 'table public.orders%'"
copies() { sql -c "SELECT coalesce(string_agg(right(line, 1), ' '), 'none') FROM copies"; }

start
sql -c 'CREATE TABLE orders (id int)' -c 'CREATE TABLE copies (line text)'
sql -c "SELECT FROM pg_create_logical_replication_slot('relay', 'test_decoding')" > /dev/null

sql -c 'INSERT INTO orders VALUES (1)'
sql -c BEGIN -c "$copy" -c ROLLBACK
sql -c "$copy"
rolled_back=$(copies)
echo "Copies of order 1, after a ROLLBACK and a second attempt: $rolled_back"

sql -c 'INSERT INTO orders VALUES (2)'
sql -c "$copy"
kill -KILL "$(head -n 1 data/postmaster.pid)"
wait 2> /dev/null || true
timeout 120 sh -c "while pg_isready -q -h '$work'; do sleep 0.1; done"
start
sql -c "$copy"
crashed=$(copies)
echo "Copies of orders 1 and 2, after a COMMIT, a crash and a further attempt: $crashed"
[ "$rolled_back" = none ] && [ "$crashed" = '2 1 2' ] ||
  { echo "This is not what the top of the script says."; exit 1; }
