#!/usr/bin/env bash
# psql --single-transaction: if the dump that it reads breaks off, it commits the first part and reports success
#
# Seen with  PostgreSQL 15.18; 18.6 does the same. Needs micromamba.
# Expected   "pg_dump old | psql --single-transaction new" copies a database. The manual says that the copy is then
#            either complete or undone.
# Seen       pg_dump loses its connection in the midst of a table, and ends with an error. psql takes the end of its
#            input for the end of the table, and commits. It reports no error and ends with code 0, also with
#            ON_ERROR_STOP.
# Matters    A restart of the old server is enough, or a replica that cancels the long query. The new database has a
#            part of the orders. With "set -o pipefail" a script learns of the error, but the part is there all the
#            same.
# Do         Use "pg_dump -Fc | pg_restore --single-transaction": pg_restore knows where a dump ends. This script does
#            that at the end.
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
"${as[@]}" postgres -D data -c listen_addresses= -c unix_socket_directories="$work" > server.log 2>&1 &
timeout 180 sh -c "until pg_isready -q -h '$work'; do sleep 0.1; done"
export PGHOST=$work PGUSER=postgres
sql() { psql -XqAt -d "$1" -c "$2"; }
sql postgres 'CREATE DATABASE old'
sql old "CREATE TABLE orders AS SELECT id, repeat(md5(id::text), 30) AS note, now() AS time
  FROM generate_series(1, 100000) AS id"
mkfifo dump

# copy NAME FORMAT READER...: copies the old database to a new one. pg_dump loses its connection when the new database
# has got the first thousand orders.
copy() {
  sql postgres "CREATE DATABASE $1"
  pg_dump --format="$2" old > dump 2> dump.log & pg_dump=$!
  timeout 60 "$3" "${@:4}" -d "$1" < dump > reader.log 2>&1 & reader=$!
  sql postgres "DO 'BEGIN FOR n IN 1..6000 LOOP
    EXIT WHEN EXISTS (SELECT FROM pg_stat_progress_copy WHERE datname = ''$1'' AND tuples_processed > 1000);
    PERFORM pg_sleep(0.01), pg_stat_clear_snapshot();
  END LOOP; END'"
  sql postgres "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'old'" > terminated
  code=0; wait "$pg_dump" || code=$?
  echo "pg_dump ends with code $code: $(grep -m 1 error dump.log)"
  code=0; wait "$reader" || code=$?
  rows=0
  if [ -n "$(sql "$1" "SELECT to_regclass('orders')")" ]; then rows=$(sql "$1" 'SELECT count(*) FROM orders'); fi
  echo "$3 $4 ends with code $code. The new database has $rows of 100000 orders"
}
psql --version
copy one plain psql --single-transaction -Xq -v ON_ERROR_STOP=1
if grep -i error reader.log || [ "$code" != 0 ] || [ "$rows" = 0 ] || [ "$rows" = 100000 ]; then
  as_described=no
else
  as_described=yes
fi
copy two custom pg_restore --single-transaction
if [ "$as_described" = no ] || [ "$code" = 0 ] || [ "$rows" != 0 ]; then
  echo "This is not what the top of the script says."; exit 1
fi
