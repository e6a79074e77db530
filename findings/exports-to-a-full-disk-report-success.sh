#!/usr/bin/env bash
# sqlite3, mariadb, redis-cli, Miller, Node: if the disk becomes full, they write half of an export and report success
#
# Seen with  SQLite 3.40.1 and 3.53.4, MariaDB 10.11.19, Redis 7.0.15, Miller 6.6.0, Node 20.20.2. Needs Debian 12, root
#            and Node.
# Expected   If an export does not fit on the disk, the program reports an error, as sort, jq and psql do.
# Seen       The file ends in the middle, there is no message, and the code is 0. This also holds for a backup by
#            ".dump" of sqlite3. Only the manual of Node says that its console ignores such errors.
# Matters    A script that deletes the orders after "sqlite3 shop.db .dump > backup.sql && ..." deletes those that are
#            not in the backup, too. "mlr -I" replaces the only copy of a file by the part that it could write.
# Do         Write "set -o pipefail", and let cat write the file: program | cat > file. This script does that at the
#            end. For backups, use ".backup" of sqlite3, and mariadb-dump, which report the error.
set -euo pipefail

# The disk is a small one in memory that this script alone sees.
if [ -z "${mounts_are_its_own:-}" ]; then mounts_are_its_own=yes exec unshare --mount bash "$0"; fi
work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; umount disk; rm -rf "$work"' EXIT
cd "$work"

# The script unpacks Debian packages here. apt gets private package lists and runs no update hooks.
mkdir -p lists/partial
echo "Dir::State::Lists $work/lists; Dir::Cache $work; APT::Sandbox::User $(id -un); #clear APT::Update;" > apt.conf
apt-get -qq -c apt.conf update
apt-get -qq -c apt.conf download {sqlite3,libsqlite3-0}='3.40.1-*' miller='6.6.0-*' redis-{server,tools}='5:7.0.15-*' \
  libatomic1 libjemalloc2 liblzf1 mariadb-{server-core,client-core,client}='1:10.11.19-*' libmariadb3 libaio1 libnuma1 \
  liburing2 libbsd0 libedit2 libncurses6
for package in *.deb; do dpkg -x "$package" debian; done
PATH=$work/debian/usr/bin:$work/debian/usr/sbin:$PATH
export LD_LIBRARY_PATH=$work/debian/usr/lib/$HOSTTYPE-linux-gnu

require_version() {  # 'VERSION|...' COMMAND...
  [[ $("${@:2}" 2>&1) =~ (^|[^0-9.])(${1//./\\.})([^0-9]|$) ]] ||
    { echo "This script states version $1, but '${*:2}' prints: $("${@:2}" 2>&1)" >&2; exit 1; }
}
require_version 20.20.2 node --version
mkdir disk
mount -t tmpfs -o size=256k tmpfs disk

# Each program gets the same 100,000 orders.
seq 100000 > orders.csv
sqlite3 shop.db 'CREATE TABLE orders (id INTEGER)' '.import orders.csv orders'
mkdir mariadb
chown nobody . mariadb
mariadb-install-db --no-defaults --basedir="$work/debian/usr" --user=nobody --datadir="$work/mariadb" \
  --auth-root-authentication-method=normal > log
mariadbd --no-defaults --basedir="$work/debian/usr" --user=nobody --datadir="$work/mariadb" --socket="$work/socket" \
  --skip-networking 2> log &
sql() { mariadb --no-defaults --socket=socket --user=root --skip-column-names -e "$1"; }
timeout 120 sh -c 'until mariadb-admin --no-defaults --socket=socket ping > /dev/null 2>&1; do sleep 0.1; done'
sql 'CREATE DATABASE shop; USE shop; CREATE TABLE orders SELECT seq AS id FROM seq_1_to_100000'
redis-server --port 0 --unixsocket "$work/redis" --save '' > log &
timeout 20 sh -c 'until redis-cli -s redis ping > /dev/null 2>&1; do sleep 0.1; done'
sed 's/^/RPUSH orders /' orders.csv | redis-cli -s redis --pipe > log

# export_by NAME COMMAND...: writes the orders to the disk.
export_by() {
  local name=$1 code=0
  shift
  "$@" > disk/export 2> log || code=$?
  echo "$name: code $code, $(wc -l < disk/export) lines, $(wc -l < log) errors"
}
{
  export_by 'sqlite3' sqlite3 shop.db 'SELECT id FROM orders'
  export_by 'sqlite3 .dump' sqlite3 shop.db .dump
  export_by 'mariadb' sql 'SELECT id FROM shop.orders'
  export_by 'redis-cli' redis-cli -s redis LRANGE orders 0 -1
  export_by 'Miller' mlr --csv --implicit-csv-header cat orders.csv
  export_by 'Node' node -e 'for (let id = 1; id <= 100000; id++) console.log(id)'
} | tee silent
# Miller can also change a file in its place.
seq 30000 > disk/export
code=0
mlr -I --csv --implicit-csv-header cat disk/export || code=$?
left=$(wc -l < disk/export)
echo "Miller -I: code $code, $left of 30000 lines are left"
export_by 'sort' sort orders.csv
with_cat() { "$@" | cat; }
export_by 'sqlite3 with cat' with_cat sqlite3 shop.db 'SELECT id FROM orders'
if [ "$(grep -c 'code 0, .* 0 errors' silent)" != 6 ] || [ "$code" != 0 ] || [ "$left" -ge 30000 ]; then
  echo "This is not what the top of the script says."; exit 1
fi
