#!/usr/bin/env bash
# pt-archiver --bulk-insert: it deletes rows that it has not copied
#
# Seen with  Percona Toolkit 3.2.1, MariaDB 10.11.19. Installs Debian's packages percona-toolkit and mariadb-server if they are
#            missing (as root).
# Expected   pt-archiver moves finished orders to an archive while the shop goes on. Each order is in one of the two tables.
# Seen       With --bulk-insert or --bulk-delete, it reads a part of the orders, copies them, and then deletes all finished
#            orders between the first and the last of them. An order that was finished in the meantime is deleted, too.
# Matters    Such an order is in neither table. pt-archiver reports no error, and ends with code 0.
# Do         Leave these two options out. Then pt-archiver deletes only what it has copied, as the second run of this script shows.
#            The option --for-update did not prevent it.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; rm -f "$work/open"; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
PATH=$PATH:/usr/sbin
if ! command -v mariadbd > /dev/null || ! command -v pt-archiver > /dev/null; then
  apt-get -qq update; apt-get -qq -y install mariadb-server percona-toolkit > /dev/null
fi
require_version() {  # 'VERSION|...' COMMAND...
  [[ $("${@:2}" 2>&1) =~ (^|[^0-9.])(${1//./\\.})([^0-9]|$) ]] ||
    { echo "This script states version $1, but '${*:2}' prints: $("${@:2}" 2>&1)" >&2; exit 1; }
}
require_version 3.2.1 dpkg-query --show percona-toolkit
require_version 10.11.19 mariadbd --version
cd "$work"
# MariaDB refuses to run as root. pt-archiver needs a port.
user=$(id -un)
if [ "$user" = root ]; then user=mysql; chown mysql "$work"; fi
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
mariadb-install-db --no-defaults --user="$user" --datadir="$work/data" --auth-root-authentication-method=normal > install.log 2>&1
mariadbd --no-defaults --user="$user" --datadir="$work/data" --socket="$work/socket" --bind-address=127.0.0.1 --port="$port" \
  > server.log 2>&1 &
timeout 180 sh -c 'until mariadb-admin --no-defaults --socket=socket ping > /dev/null 2>&1; do sleep 0.1; done'
sql() { mariadb --no-defaults --socket=socket --user=root --skip-column-names "$@"; }
pt-archiver --version
sql -e 'SELECT VERSION()'

# The shop finishes one order after the other, as long as it is open.
run_shop() {
  while [ -e open ]; do
    echo "UPDATE shop.orders SET state = 'finished' WHERE id = 1 + FLOOR(RAND() * 20000) AND state = 'open'; DO SLEEP(0.002);"
  done | sql
}
# archive OPTIONS: sets "lost" to the number of orders that are in neither table.
archive() {
  sql << 'SQL'
DROP DATABASE IF EXISTS shop;
CREATE DATABASE shop;
USE shop;
CREATE TABLE orders (id INT PRIMARY KEY, state VARCHAR(10));
CREATE TABLE archive LIKE orders;
INSERT INTO orders SELECT seq, IF(RAND() < 0.5, 'finished', 'open') FROM seq_1_to_20000;
SQL
  touch open
  run_shop & shop=$!
  sleep 1
  database=h=127.0.0.1,P=$port,u=root,D=shop,L=1
  timeout 100 pt-archiver --source "$database,t=orders" --dest "$database,t=archive" --where "state = 'finished'" \
    --limit 10000 --no-version-check "$@"
  rm open
  wait "$shop"
  lost=$(sql shop -e 'SELECT COUNT(*) FROM seq_1_to_20000
    WHERE seq NOT IN (SELECT id FROM orders) AND seq NOT IN (SELECT id FROM archive)')
  echo "$*: of 20000 orders, $lost are in neither table"
}
archive --bulk-insert
without=$lost
archive --commit-each
if [ "$without" = 0 ] || [ "$lost" != 0 ]; then echo "This is not what the top of the script says."; exit 1; fi
