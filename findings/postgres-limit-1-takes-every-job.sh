#!/usr/bin/env bash
# PostgreSQL: a worker that asks for one job gets all of them
#
# Seen with  PostgreSQL 15.18 and 18.4. Needs micromamba.
# Expected   UPDATE ... WHERE id IN (SELECT id ... LIMIT 1 FOR UPDATE SKIP LOCKED) RETURNING ... takes one job.
# Seen       It takes all eleven, if the table held one row when its statistics were made: a queue that is mostly idle.
#            The plan is then a nested loop that runs the subquery again for every row of the table. Each run finds the
#            rows before it taken, and takes the next.
# Matters    A worker that reads one row of the answer does one job. The other ten are marked as taken, and nobody does
#            them. It works in every test, and for months, until the statistics change.
# Do         Write "id = (SELECT ... LIMIT 1 ...)", or put the SELECT into WITH ... AS MATERIALIZED. Both are run once.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill -INT "${server:-}" 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge postgresql=15.18
PATH=$work/conda/bin:$PATH

# PostgreSQL refuses to run as root. It listens in the temporary folder alone, so it needs no port.
as=()
if [ "$(id -u)" = 0 ]; then as=(setpriv --reuid nobody --regid nogroup --clear-groups); chown nobody "$work"; fi
"${as[@]}" initdb -D "$work/data" -U postgres -A trust > initdb.log
"${as[@]}" postgres -D "$work/data" -c listen_addresses= -c unix_socket_directories="$work" > server.log 2>&1 &
server=$!
sql() { psql -X -q -A -t -v ON_ERROR_STOP=1 -h "$work" -U postgres "$@"; }
timeout 180 sh -c "until pg_isready -q -h '$work'; do sleep 0.1; done"
sql -c 'SELECT version()'

sql << 'SQL'
CREATE TABLE job (id bigserial PRIMARY KEY, state text NOT NULL DEFAULT 'new');
INSERT INTO job DEFAULT VALUES;
VACUUM ANALYZE job;     -- what autovacuum does by itself, here at a moment when one job is waiting
INSERT INTO job (state) SELECT 'new' FROM generate_series(1, 10);
SQL

# Each form claims one job, in a transaction of its own that is undone.
claimed() { sql -c BEGIN -c "$1" -c ROLLBACK | wc -l; }
next="SELECT id FROM job WHERE state = 'new' ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED"
in=$(claimed "UPDATE job SET state = 'taken' WHERE id IN ($next) RETURNING id")
equals=$(claimed "UPDATE job SET state = 'taken' WHERE id = ($next) RETURNING id")
with=$(claimed "WITH next AS MATERIALIZED ($next)
  UPDATE job SET state = 'taken' FROM next WHERE job.id = next.id RETURNING job.id")

echo "11 jobs wait, and a worker asks for one. It gets:"
echo "  id IN (SELECT ... LIMIT 1)              $in"
echo "  id = (SELECT ... LIMIT 1)               $equals"
echo "  WITH next AS MATERIALIZED (... LIMIT 1) $with"
[ "$in $equals $with" = "11 1 1" ] || { echo "This is not what the top of the script says."; exit 1; }
