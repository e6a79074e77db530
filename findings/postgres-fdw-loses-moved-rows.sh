#!/usr/bin/env bash
# postgres_fdw: if a transaction that moves rows from another server fails, the rows are on neither server
#
# Seen with  PostgreSQL 15.18, 18.6. Needs micromamba.
# Expected   The office fetches orders from the shop's database: WITH moved AS (DELETE FROM shop_orders RETURNING *)
#            INSERT INTO orders SELECT * FROM moved. If that fails, the orders are still in the shop. It is one
#            statement in one transaction, so people expect both servers to reach the same outcome.
# Seen       The remote transaction is committed a moment before the local one. If the local one then fails, because it
#            conflicts with another one or because the server crashes, the orders are deleted in the shop, and not
#            stored in the office.
# Matters    A conflict is an ordinary error of SERIALIZABLE transactions. The program tries again, as it should, finds
#            no orders, and reports success. A crash has the same effect at every isolation level.
# Do         Copy the rows in one transaction, and delete them in a second one, as this script does at its end. With a
#            primary key and ON CONFLICT DO NOTHING, both can be repeated.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge postgresql=15.18
PATH=$work/conda/bin:$PATH

mkdir shop office

# PostgreSQL refuses to run as root. The servers listen in the temporary folder alone, so they need no ports.
as=()
if [ "$(id -u)" = 0 ]; then as=(setpriv --reuid nobody --regid nogroup --clear-groups); chown nobody . shop office; fi
start() {
  "${as[@]}" postgres -D "$1/data" -c listen_addresses= -c unix_socket_directories="$work/$1" >> "$1.log" 2>&1 &
  timeout 120 sh -c "until pg_isready -q -h '$work/$1'; do sleep 0.1; done"
}
for name in shop office; do
  "${as[@]}" initdb -D "$name/data" -U postgres -A trust > initdb.log
  start $name
done
office=$!
shop() { psql -qAt -h "$work/shop" -U postgres "$@"; }
office() { psql -qAt -h "$work/office" -U postgres "$@"; }
postgres --version

shop -c 'CREATE TABLE orders (id int PRIMARY KEY)'
office << SQL
CREATE TABLE orders (id int PRIMARY KEY);
CREATE TABLE days (orders int);
CREATE EXTENSION postgres_fdw;
CREATE SERVER shop FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '$work/shop', dbname 'postgres');
CREATE USER MAPPING FOR postgres SERVER shop OPTIONS (user 'postgres', password_required 'false');
CREATE FOREIGN TABLE shop_orders (id int) SERVER shop OPTIONS (table_name 'orders');
SQL
move='WITH moved AS (DELETE FROM shop_orders RETURNING *) INSERT INTO orders SELECT * FROM moved'
copy='INSERT INTO orders SELECT * FROM shop_orders ON CONFLICT DO NOTHING'
new_orders() {
  shop -c 'TRUNCATE orders' -c 'INSERT INTO orders SELECT generate_series(1, 100)'
  office -c 'TRUNCATE orders, days'
}
count='SELECT count(*) FROM orders'
orders() { echo "Orders in the shop: $(shop -c "$count"), in the office: $(office -c "$count")"; }

# conflict COMMAND: while the office fetches orders, somebody counts those of the day.
conflict() {
  new_orders
  office << SQL 2>&1 | sed -n 1p
BEGIN ISOLATION LEVEL SERIALIZABLE;
$1;
SELECT FROM days;
\! psql -q -h "$work/office" -U postgres -c 'BEGIN ISOLATION LEVEL SERIALIZABLE; INSERT INTO days $count; COMMIT'
COMMIT;
SQL
}
conflict "$move"
orders | tee conflict

# The office's server is killed while the shop's one commits, which takes it two seconds.
new_orders
shop << 'SQL'
CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(2); RETURN NULL; END';
CREATE CONSTRAINT TRIGGER wait AFTER DELETE ON orders DEFERRABLE INITIALLY DEFERRED
  FOR EACH ROW WHEN (OLD.id = 1) EXECUTE FUNCTION wait();
SQL
commits="SELECT count(*) FROM pg_stat_activity WHERE state = 'active' AND query LIKE 'COMMIT%'"
committing() { [ "$(shop -c "$commits")" = 1 ]; }
office -c "$move" > log 2>&1 & client=$!
until committing || ! kill -0 "$client" 2> /dev/null; do sleep 0.1; done
pkill -KILL -P "$office"
kill -KILL "$office"
wait "$client" "$office" 2> /dev/null || true
while committing; do sleep 0.1; done
start office
echo 'After a crash:'
orders | tee crash

echo 'With two transactions:'
conflict "$copy"
office -c "$copy" -c 'DELETE FROM shop_orders WHERE id IN (SELECT id FROM orders)'
orders
if ! grep -q 'shop: 0, in the office: 0' conflict || ! grep -q 'shop: 0, in the office: 0' crash; then
  echo "This is not what the top of the script says."; exit 1
fi
