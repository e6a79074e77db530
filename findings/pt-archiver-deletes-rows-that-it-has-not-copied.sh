#!/usr/bin/env bash
# pt-archiver --bulk-insert: it deletes rows that it has not copied
#
# Seen with  Percona Toolkit 3.2.1, MariaDB 10.11.19. Needs Debian 12 and Perl.
# Expected   pt-archiver moves finished orders to an archive while the shop goes on. Each order is in one of the two
#            tables.
# Seen       With --bulk-insert or --bulk-delete, it reads a part of the orders, copies them, and then deletes all
#            finished orders between the first and the last of them. An order that was finished in the meantime is
#            deleted, too.
# Matters    Such an order is in neither table. pt-archiver reports no error, and ends with code 0.
# Do         Leave these two options out. Then pt-archiver deletes only what it has copied, as the second run of this
#            script shows. The option --for-update did not prevent it.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; rm -f "$work/open"; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"

# The script unpacks Debian packages here. apt gets private package lists and runs no update hooks.
mkdir -p lists/partial
echo "Dir::State::Lists $work/lists; Dir::Cache $work; APT::Sandbox::User $(id -un); #clear APT::Update;" > apt.conf
apt-get -qq -c apt.conf update
apt-get -qq -c apt.conf download percona-toolkit='3.2.1-*' libdbd-mysql-perl libdbi-perl \
  mariadb-{server-core,client-core,client}='1:10.11.19-*' libmariadb3 libaio1 libnuma1 liburing2 libbsd0 libedit2 \
  libncurses6
for package in *.deb; do dpkg -x "$package" debian; done
PATH=$work/debian/usr/bin:$work/debian/usr/sbin:$PATH
export LD_LIBRARY_PATH=$work/debian/usr/lib/$HOSTTYPE-linux-gnu
export PERL5LIB=$work/debian/usr/share/perl5:$LD_LIBRARY_PATH/perl5/5.36

# MariaDB refuses to run as root. pt-archiver needs a port.
user=$(id -un)
if [ "$user" = root ]; then user=nobody; chown nobody "$work"; fi
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
mariadb-install-db --no-defaults --basedir="$work/debian/usr" --user="$user" --datadir="$work/data" \
  --auth-root-authentication-method=normal > install.log 2>&1
mariadbd --no-defaults --basedir="$work/debian/usr" --user="$user" --datadir="$work/data" --socket="$work/socket" \
  --bind-address=127.0.0.1 --port="$port" > server.log 2>&1 &
timeout 180 sh -c 'until mariadb-admin --no-defaults --socket=socket ping > /dev/null 2>&1; do sleep 0.1; done'
sql() { mariadb --no-defaults --socket=socket --user=root --skip-column-names "$@"; }
pt-archiver --version
sql -e 'SELECT VERSION()'

# The shop finishes one order after the other, as long as it is open.
run_shop() {
  while [ -e open ]; do
    echo "UPDATE shop.orders SET state = 'finished' WHERE id = 1 + FLOOR(RAND() * 20000) AND state = 'open';
      DO SLEEP(0.002);"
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
