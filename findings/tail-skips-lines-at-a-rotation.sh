#!/usr/bin/env bash
# tail -F: when logrotate renames the log, the lines of the next moment are skipped
#
# Seen with  GNU coreutils 9.1, logrotate 3.21.0, nginx 1.22.1. Installs Debian's packages nginx-light and logrotate if
#            they are missing (as root).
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
PATH=$PATH:/usr/sbin
command -v nginx > /dev/null && command -v logrotate > /dev/null ||
  { apt-get -qq update; apt-get -qq -y install nginx-light logrotate > /dev/null; }
require_version() {  # 'VERSION|...' COMMAND...
  [[ $("${@:2}" 2>&1) =~ (^|[^0-9.])(${1//./\\.})([^0-9]|$) ]] ||
    { echo "This script states version $1, but '${*:2}' prints: $("${@:2}" 2>&1)" >&2; exit 1; }
}
require_version 9.1 tail --version
require_version 3.21.0 logrotate --version
require_version 1.22.1 nginx -v
cd "$work"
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
