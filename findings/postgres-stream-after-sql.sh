#!/usr/bin/env bash
# PostgreSQL: a query on a replication connection changes what its stream says of earlier transactions
#
# Seen with  PostgreSQL 15.18 and 18.6, psycopg2 2.9.11. Needs micromamba.
# Expected   A stream describes each change with the catalog of its time. The manual says that a connection with
#            replication=database takes SQL, too. So a reader can look at its tables there before it begins.
# Seen       The server keeps what the query has read of the catalog, and decodes old changes with it. A row that was
#            inserted before a column was dropped comes without that column. The same slot, read by a connection without
#            the query, has it.
# Matters    A reader that checks its tables when it starts gets other data after a restart than without one.
# Do         Use a second connection for SQL.
set -euo pipefail

work=$(mktemp -d)
as=()
[ "$(id -u)" != 0 ] || { as=(setpriv --reuid=nobody --regid=nogroup --clear-groups); chown nobody "$work"; }
trap '"${as[@]}" pg_ctl -D data -m immediate -s stop; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge postgresql=15.18
PATH=$work/conda/bin:$PATH

python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check psycopg2-binary==2.9.11
postgres --version
"${as[@]}" initdb -D data -U postgres --auth=trust --no-sync --no-locale -E UTF8 > /dev/null
"${as[@]}" pg_ctl -D data -l log -s -o "--wal_level=logical --listen_addresses= -k $work" start

psql -XqAt -h "$work" -U postgres > /dev/null << 'SQL'
CREATE TABLE orders (id int PRIMARY KEY, customer text, note text);
SELECT pg_create_logical_replication_slot(name, 'test_decoding') FROM unnest('{plain,after_query}'::text[]) name;
INSERT INTO orders VALUES (1, 'customer 7', 'by noon');
ALTER TABLE orders DROP COLUMN note;
SQL
timeout 60 venv/bin/python - "$work" << 'PYTHON' | tee seen
import sys, time, psycopg2, psycopg2.extras

for slot in "plain", "after_query":
    kind = psycopg2.extras.LogicalReplicationConnection
    cursor = psycopg2.connect(host=sys.argv[1], user="postgres", dbname="postgres", connection_factory=kind).cursor()
    if slot == "after_query":
        cursor.execute("SELECT count(*) FROM orders")
    cursor.start_replication(slot_name=slot, decode=True)
    while not (message := cursor.read_message()) or "INSERT" not in message.payload:
        time.sleep(0.01)
    print(f"{slot}: {message.payload}")
PYTHON
if ! grep -q '^plain: .*by noon' seen || ! grep -q "^after_query: .*'customer 7'$" seen; then
  echo "This is not what the top of the script says."; exit 1
fi
