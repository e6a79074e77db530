#!/usr/bin/env bash
# psql: "\copy ... from program" reports that the program has failed, and keeps the rows that it has got
#
# Seen with  PostgreSQL 15.18, 18.6. Installs Debian's package postgresql-15 if it is missing (as root).
# Expected   If the program fails half way, the table stays as it was, as with COPY ... FROM PROGRAM on the server. So
#            the script that loads the orders of the day tries again after an error.
# Seen       psql looks at the program's exit code only when the server has committed what came. It ends with code 1,
#            and half of the orders are in the table. The next attempt adds all of them: half of the orders are there
#            twice.
# Matters    "\copy orders from program 'curl ...'", or ssh, or zcat, is a usual way to load a file from elsewhere. A
#            connection that breaks off is enough.
# Do         Use psql --single-transaction with ON_ERROR_STOP, as this script does the second time.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
ls /usr/lib/postgresql/*/bin/initdb > /dev/null 2>&1 ||
  { apt-get -qq update; apt-get -qq -y install postgresql{,-client}-15='15.18-*' > /dev/null; }
bin=$(ls -d /usr/lib/postgresql/*/bin | sort -V | tail -n 1)
require_version() {  # 'VERSION|...' COMMAND...
  [[ $("${@:2}" 2>&1) =~ (^|[^0-9.])(${1//./\\.})([^0-9]|$) ]] ||
    { echo "This script states version $1, but '${*:2}' prints: $("${@:2}" 2>&1)" >&2; exit 1; }
}
require_version '15.18|18.6' "$bin/postgres" --version
cd "$work"

# PostgreSQL refuses to run as root. It listens in the temporary folder alone, so it needs no port.
as=()
if [ "$(id -u)" = 0 ]; then as=(setpriv --reuid postgres --regid postgres --clear-groups); chown postgres "$work"; fi
"${as[@]}" "$bin/initdb" -D data -U postgres -A trust > initdb.log
"${as[@]}" "$bin/postgres" -D data -c listen_addresses= -c unix_socket_directories="$work" > server.log 2>&1 &
timeout 120 sh -c "until '$bin/pg_isready' -q -h '$work'; do sleep 0.1; done"
sql() { "$bin/psql" -qAt -h "$work" -U postgres -v ON_ERROR_STOP=1 "$@"; }
sql -c 'SHOW server_version'

# The download breaks off after half of the 1000 orders, when it runs for the first time.
cat > download << 'SH'
if [ -e "$1" ]; then exec seq 1000; fi
touch "$1"
seq 500
exit 1
SH
# load [OPTION]: tries again until it succeeds.
load() {
  rm -f "$work/broken"
  sql -c 'DROP TABLE IF EXISTS orders' -c 'CREATE TABLE orders (id int)' 2> /dev/null
  until sql "$@" -c "\\copy orders from program 'sh $work/download $work/broken'"; do
    echo "An error. Orders in the table: $(sql -c 'SELECT count(*) FROM orders')"
  done 2>&1
  echo "Success. Orders in the table: $(sql -c 'SELECT count(*) FROM orders')"
}
load | tee usual
echo 'With --single-transaction:'
load --single-transaction
grep -qx 'Success. Orders in the table: 1500' usual || { echo "This is not what the top of the script says."; exit 1; }
