#!/usr/bin/env bash
# node-pg-migrate: `up` runs the down section of an SQL file that has no up marker
#
# Seen with  node-pg-migrate 9.0.0, PostgreSQL 15.18. Needs Node with npm, and micromamba.
# Expected   A file needs no marker, and is then an up script. Appending "-- Down Migration" and a statement to such a
#            file only makes it reversible.
# Seen       `down` honours that marker, but `up` runs the whole file, and records the migration as applied. The script
#            prints "recorded: 1, tables: 0".
# Matters    A new database silently lacks the change. A down section that deletes rows deletes them during the upgrade.
# Do         Start each file that has a down section with "-- Up Migration".
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; "${as_owner[@]}" pg_ctl -s -D data stop; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge postgresql=15.18
npm install --silent --prefix . node-pg-migrate@9.0.0 pg@8.23.1
export PATH=$work/conda/bin:$PATH PGHOST=$work PGUSER=postgres PGDATABASE=postgres

as_owner=()
if ((EUID == 0)); then chown nobody .; as_owner=(setpriv --reuid nobody); fi
"${as_owner[@]}" initdb --no-sync -A trust -U postgres data > /dev/null
"${as_owner[@]}" pg_ctl -s -D data -l log -o "-k $work -c listen_addresses=" start

mkdir migrations
printf '%s\n' 'CREATE TABLE orders (id int);' '-- Down Migration' 'DROP TABLE orders;' \
    > migrations/1790000000000_orders.sql
node_modules/.bin/node-pg-migrate up --no-verbose

seen=$(psql -Atc "SELECT format('recorded: %s, tables: %s', count(*), count(to_regclass('orders'))) FROM pgmigrations")
echo "$seen"
[ "$seen" = 'recorded: 1, tables: 0' ]
