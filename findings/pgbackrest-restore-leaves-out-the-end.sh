#!/usr/bin/env bash
# pgBackRest: if the backups are out of reach for a moment during a restore, the newest data is left out
#
# Seen with  pgBackRest 2.45, PostgreSQL 15.18. Needs Debian 12 and micromamba.
# Expected   After "pgbackrest restore", PostgreSQL fetches the changes since the backup one file after the other. If
#            the backups are out of reach, it tries again, or stops with an error.
# Seen       PostgreSQL takes the error of pgBackRest for "there are no more files". It opens the database for writing,
#            with the changes that it has up to then. A second restore, without any trouble, leaves out the same data.
# Matters    A network drive that is away for a second costs the orders of a day. The server runs, and only its log has
#            the error.
# Do         Say up to which time you want the data: "--type=time --target=...". Then PostgreSQL refuses to start. If it
#            is too late for that, restore with "--target-timeline=1" (the number that the database had before). This
#            script does both.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill -INT "${server:-}" 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge postgresql=15.18
PATH=$work/conda/bin:$PATH

# The script unpacks Debian packages here. apt gets private package lists and runs no update hooks.
mkdir -p lists/partial
echo "Dir::State::Lists $work/lists; Dir::Cache $work; APT::Sandbox::User $(id -un); #clear APT::Update;" > apt.conf
apt-get -qq -c apt.conf update
apt-get -qq -c apt.conf download pgbackrest='2.45-*' libicu72 libpq5 libxml2
for package in *.deb; do dpkg -x "$package" debian; done
PATH=$work/debian/usr/bin:$PATH
export LD_LIBRARY_PATH=$work/debian/usr/lib/$HOSTTYPE-linux-gnu

# PostgreSQL refuses to run as root. It listens in the temporary folder alone, so it needs no port.
as=()
if [ "$(id -u)" = 0 ]; then as=(setpriv --reuid nobody --regid nogroup --clear-groups); chown nobody "$work"; fi
cat > config << CONFIG
[global]
repo1-path=$work/backups/pgbackrest
repo1-retention-full=2
log-path=$work
lock-path=$work
start-fast=y
compress-type=none
[shop]
pg1-path=$work/data
pg1-socket-path=$work
pg1-user=postgres
CONFIG
backrest() { "${as[@]}" pgbackrest --config="$work/config" --stanza=shop "$@"; }
start() {
  "${as[@]}" postgres -D data -c listen_addresses= -c unix_socket_directories="$work" -c archive_mode=on \
    -c archive_command="pgbackrest --config=$work/config --stanza=shop archive-push %p" > server.log 2>&1 &
  server=$!
}
stop() { kill -INT "$server"; wait "$server" || true; }
until_logged() { timeout 100 sh -c "until grep -q '$1' server.log; do sleep 0.01; done"; }
sql() { psql -X -q -A -t -h "$work" -U postgres -c "$1"; }
pgbackrest version
postgres --version

"${as[@]}" mkdir -p backups/pgbackrest
"${as[@]}" initdb -D data -U postgres -A trust --wal-segsize=1 > initdb.log
start
until_logged 'ready to accept connections'
backrest stanza-create
sql 'CREATE TABLE orders (id INT)'
backrest backup 2> backup.log
sleep 2     # pgBackRest compares the times of backups in whole seconds.
for order in $(seq 12); do
  if [ "$order" = 12 ]; then time=$(sql 'SELECT now()'); fi
  sql "INSERT INTO orders VALUES ($order)"
  sql 'SELECT pg_switch_wal()' > /dev/null
done
stop

restore() { rm -rf data; backrest restore "$@"; start; }
# restore_with_trouble OPTIONS: the backups are out of reach for a moment when the first changes are there.
restore_with_trouble() {
  restore "$@"
  timeout 100 sh -c 'until [ "$(grep -c "restored log file" server.log)" -ge 5 ]; do sleep 0.01; done'
  mv backups/pgbackrest backups/away
  until_logged 'redo done'
  mv backups/away backups/pgbackrest
  until_logged 'database system is \(ready to accept connections\|shut down\)'
}
restore_with_trouble --type=time --target="$time"
echo 'With a time:'
grep FATAL server.log | tee refused
wait "$server" || true

count() { sql 'SELECT count(*) FROM orders WHERE id <= 12'; }
restore_with_trouble
echo 'Without a time:'
grep -E 'ERROR|ready to accept connections' server.log
first=$(count)
stop
restore
until_logged 'ready to accept connections'
second=$(count)
stop
restore --target-timeline=1
until_logged 'ready to accept connections'
third=$(count)
echo "Of 12 orders, the shop has $first. After a second restore it has $second," \
  "and with --target-timeline=1 it has $third."
if [ ! -s refused ] || [ "$first" = 12 ] || [ "$second" != "$first" ] || [ "$third" != 12 ]; then
  echo "This is not what the top of the script says."; exit 1
fi
