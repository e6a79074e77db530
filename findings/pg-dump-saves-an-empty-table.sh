#!/usr/bin/env bash
# pg_dump: if a table is being refilled or changed when the backup begins, the backup has none of its rows
#
# Seen with  PostgreSQL 15.18, 18.6. Needs micromamba.
# Expected   A job refills a table each night: BEGIN; TRUNCATE prices; INSERT ...; COMMIT. A backup that begins then
#            has the old prices or the new ones. People run pg_dump beside other transactions, because it reads
#            from one snapshot.
# Seen       The table is empty in the backup, and pg_dump reports success. It fixes first which transactions it sees,
#            and then waits for the table. When the job ends, the old rows are gone, and the new ones are too new to be
#            seen. A migration with ALTER TABLE ... TYPE bigint does the same.
# Matters    Such jobs, migrations and backups all run at night, and with large tables they take long. Nobody notices
#            before the restore. The manual warns of this where it describes TRUNCATE and ALTER TABLE, not at pg_dump.
# Do         Give pg_dump the option --lock-wait-timeout=1. It then ends with an error if it would have to wait, and you
#            can start it again. Or refill the table with DELETE. This script does both at the end.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge postgresql=15.18
PATH=$work/conda/bin:$PATH

# PostgreSQL refuses to run as root. It listens in the temporary folder alone, so it needs no port.
as=()
if [ "$(id -u)" = 0 ]; then as=(setpriv --reuid nobody --regid nogroup --clear-groups); chown nobody "$work"; fi
"${as[@]}" initdb -D data -U postgres -A trust > initdb.log
"${as[@]}" postgres -D data -c listen_addresses= -c unix_socket_directories="$work" > server.log 2>&1 &
timeout 120 sh -c "until pg_isready -q -h '$work'; do sleep 0.1; done"
export PGHOST=$work PGUSER=postgres
sql() { psql -qAt -v ON_ERROR_STOP=1 "$@"; }
sql -c 'SHOW server_version'

# backup CHANGE [OPTION...]: a transaction changes the table, and commits when pg_dump waits for it or has ended.
backup() {
  local change=$1 code=0
  shift
  sql -c 'DROP TABLE IF EXISTS prices' -c 'CREATE TABLE prices AS SELECT id FROM generate_series(1, 1000) id' 2> log
  rm -f changed
  exec 3> >(sql)
  printf 'BEGIN;\n%s;\n\\! touch changed\n' "$change" >&3
  timeout 60 sh -c 'until [ -e changed ]; do sleep 0.1; done'
  pg_dump "$@" > backup 2>> log & dump=$!
  while kill -0 $dump 2> /dev/null && [ "$(sql -c 'SELECT count(*) FROM pg_locks WHERE NOT granted')" = 0 ]; do
    sleep 0.1
  done
  echo 'COMMIT;' >&3
  exec 3>&-
  wait $dump || code=$?
  echo "pg_dump: code $code. Rows in the backup: $(grep -cE '^[0-9]+$' backup)." \
    "In the table: $(sql -c 'SELECT count(*) FROM prices')"
}
refill='INSERT INTO prices SELECT generate_series(1001, 2000)'
backup "TRUNCATE prices; $refill" | tee refilled
backup 'ALTER TABLE prices ALTER id TYPE bigint' | tee changed-type
echo 'With --lock-wait-timeout=1:'
backup "TRUNCATE prices; $refill" --lock-wait-timeout=1
echo 'With DELETE:'
backup "DELETE FROM prices; $refill"
grep -q 'code 0. Rows in the backup: 0. In the table: 1000' refilled &&
  grep -q 'code 0. Rows in the backup: 0. In the table: 1000' changed-type ||
  { echo "This is not what the top of the script says."; exit 1; }
