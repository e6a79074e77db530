#!/usr/bin/env bash
# etcdctl lock: if etcd is away for some seconds, two commands run under one lock, and both succeed
#
# Seen with  etcd 3.4.23; etcdctl 3.7.3 does the same. Needs Debian 12.
# Expected   "etcdctl lock nightly COMMAND" runs a command on one machine at a time. If the lock is lost, etcdctl ends
#            the command, or at least reports an error.
# Seen       After ten seconds without etcd, the lock is given up. etcdctl knows that, but lets the command go on, and
#            ends with its code, 0. Meanwhile another machine gets the lock and runs its command.
# Matters    Two backups, imports or deployments run side by side, and nothing in their logs tells of it.
# Do         Choose a --ttl that is longer than any outage. Or let the command look before each step that it still has
#            the lock: the key in its variable ETCD_LOCK_KEY is gone with the lock, as the output of this script shows.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"

# The script unpacks Debian packages here. apt gets private package lists and runs no update hooks.
mkdir -p lists/partial
echo "Dir::State::Lists $work/lists; Dir::Cache $work; APT::Sandbox::User $(id -un); #clear APT::Update;" > apt.conf
apt-get -qq -c apt.conf update
apt-get -qq -c apt.conf download etcd-{server,client}='3.4.23-*'
for package in *.deb; do dpkg -x "$package" debian; done
PATH=$work/debian/usr/bin:$PATH

read -r client peer < <(python3 -c '
import socket
ports = [socket.create_server(("127.0.0.1", 0)) for _ in range(2)]
print(*[port.getsockname()[1] for port in ports])')
export ETCDCTL_ENDPOINTS=http://127.0.0.1:$client
start_etcd() {
  etcd --data-dir data --listen-client-urls "http://127.0.0.1:$client" \
    --advertise-client-urls "http://127.0.0.1:$client" \
    --listen-peer-urls "http://127.0.0.1:$peer" --initial-advertise-peer-urls "http://127.0.0.1:$peer" \
    --initial-cluster "default=http://127.0.0.1:$peer" >> etcd.log 2>&1 & etcd=$!
  timeout 60 sh -c 'until etcdctl endpoint health > /dev/null 2>&1; do sleep 0.1; done'
}
cat > backup << 'COMMAND'
#!/bin/sh
echo "$1 begins"
sleep "$2"
if [ -n "$(etcdctl get "$ETCD_LOCK_KEY")" ]; then with=with; else with=without; fi
echo "$1 ends, $with the lock"
COMMAND
chmod +x backup
# run NAME SECONDS
run() {
  code=0
  timeout 120 etcdctl lock nightly ./backup "$1" "$2" >> log 2>> errors || code=$?
  echo "$1: etcdctl ends with code $code" >> log
}

etcdctl version
start_etcd
run 'machine 1' 45 & first=$!
timeout 60 sh -c 'until grep -q begins log; do sleep 0.1; done' 2> /dev/null
kill "$etcd"; wait "$etcd" || true
sleep 13
echo 'etcd was away for 13 seconds' >> log
start_etcd
run 'machine 2' 1
wait "$first"
cat log errors
cat > expected << 'LOG'
machine 1 begins
etcd was away for 13 seconds
machine 2 begins
machine 2 ends, with the lock
machine 2: etcdctl ends with code 0
machine 1 ends, without the lock
machine 1: etcdctl ends with code 0
LOG
cmp -s expected log || { echo "This is not what the top of the script says."; exit 1; }
