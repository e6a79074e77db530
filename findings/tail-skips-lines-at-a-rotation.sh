#!/usr/bin/env bash
# tail -F: when logrotate renames the log, the lines of the next moment are skipped
#
# Seen with  GNU coreutils 9.1, logrotate 3.21.0, nginx 1.22.1. Needs Debian 12.
# Expected   "tail -F access.log | program" gives the program each line of the log once, also when the log is rotated.
# Seen       logrotate renames the log and makes a new one. nginx hears of this a moment later, and writes into the old
#            file until then. tail follows the name: it leaves the old file at once, and these lines with it.
# Matters    Some lines are missing each night, without an error, and the more of them, the longer logrotate needs for
#            its scripts. Bills and alarms are made from such lines. The manual of tail recommends this way for logs
#            that are rotated, and does not speak of this.
# Do         Work on the rotated files, which have every line. This script counts them at the end.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(cat "$work/nginx.pid") $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"

# The script unpacks Debian packages here. apt gets private package lists and runs no update hooks.
mkdir -p lists/partial
echo "Dir::State::Lists $work/lists; Dir::Cache $work; APT::Sandbox::User $(id -un); #clear APT::Update;" > apt.conf
apt-get -qq -c apt.conf update
apt-get -qq -c apt.conf download coreutils='9.1-*' logrotate='3.21.0-*' nginx='1.22.1-*' libpopt0
for package in *.deb; do dpkg -x "$package" debian; done
PATH=$work/debian/usr/bin:$work/debian/usr/sbin:$PATH
export LD_LIBRARY_PATH=$work/debian/usr/lib/$HOSTTYPE-linux-gnu

chmod 755 .  # nginx opens its log as another user
tail --version | sed -n 1p
logrotate --version 2>&1 | sed -n 1p
nginx -v

port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
cat > nginx.conf << CONF
pid $work/nginx.pid;
error_log $work/error.log;
events {}
http {
  client_body_temp_path $work/body; proxy_temp_path $work/proxy; fastcgi_temp_path $work/fastcgi;
  uwsgi_temp_path $work/uwsgi; scgi_temp_path $work/scgi;
  access_log $work/access.log;
  server { listen 127.0.0.1:$port; location / { return 200 ok; } }
}
CONF
cat > logrotate.conf << CONF
$work/access.log {
  rotate 99
  create
  postrotate
    kill -USR1 \$(cat $work/nginx.pid)
  endscript
}
CONF
chmod 600 logrotate.conf

# A customer places 20,000 orders, one after the other. The log is rotated ten times meanwhile.
cat > customer.py << 'PYTHON'
import http.client, sys

shop = http.client.HTTPConnection("127.0.0.1", int(sys.argv[1]))
for order in range(20000):
    shop.request("GET", f"/order/{order}")
    shop.getresponse().read()
PYTHON
nginx -c "$work/nginx.conf" -e "$work/error.log"
timeout 20 sh -c 'until [ -e access.log ]; do sleep 0.1; done'
tail -n +1 -F access.log > followed 2> log &
sleep 1
python3 customer.py "$port" & customer=$!
for night in {1..10}; do
  sleep 0.3
  logrotate --force --state "$work/state" logrotate.conf
done
wait "$customer"
sleep 3
followed=$(grep -c /order/ followed)
whole=$(cat access.log* | grep -c /order/)
echo "Orders: 20000. In the log and the rotated files: $whole. Seen by tail -F: $followed"
if [ "$whole" != 20000 ] || [ "$followed" -lt 10000 ] || [ "$followed" = 20000 ]; then
  echo "This is not what the top of the script says."; exit 1
fi
