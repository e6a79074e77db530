#!/usr/bin/env bash
# PostgreSQL: two containers open one data folder, and the orders of a minute are lost
#
# Seen with  PostgreSQL 15.18, 18.6. Needs micromamba and root.
# Expected   PostgreSQL locks its data folder. If a new container starts before the old one has ended, it refuses to
#            open the folder.
# Seen       The lock is a file with the number of the process, and in each container this number is 1. The new server
#            takes the file for its own, and both work. The old one ends in an orderly way. A minute later, the new one
#            misses the file, and restarts where the old one had ended. All that it has committed is gone, and its log
#            speaks of an orderly shutdown.
# Matters    This is how Kubernetes updates a Deployment by default: it starts the new pod first. A volume that is
#            "ReadWriteOnce" can be opened by all pods of one machine. Issue 171 of docker-library/postgres also tells
#            of such a case.
# Do         Set the strategy of the Deployment to "Recreate", or the access mode of the volume to "ReadWriteOncePod".
set -euo pipefail

work=$(mktemp -d)
stop_all() { for job in $(jobs -p); do pkill -KILL --parent "$job"; kill -KILL "$job"; done; }
trap 'set +e; exec 2> /dev/null; stop_all; wait; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge postgresql=15.18
PATH=$work/conda/bin:$PATH

mkdir old new
chown nobody . old new

# PostgreSQL refuses to run as root. Each server listens in a folder of its own.
as=(setpriv --reuid nobody --regid nogroup --clear-groups)
"${as[@]}" initdb -D data -U postgres -A trust > initdb.log
# start NAME [COMMAND...]: starts a server, and waits until it is ready, or has refused to start.
start() {
  local name=$1
  shift
  "$@" "${as[@]}" postgres -D data -c listen_addresses= -c unix_socket_directories="$work/$name" \
    >> "$name.log" 2>&1 & server=$!
  timeout 60 sh -c "until pg_isready -q -h '$work/$name' || ! kill -0 $server; do sleep 0.1; done" 2> /dev/null
}
sql() { psql -qAt -h "$work/$1" -U postgres -c "$2"; }
# order SERVER FIRST LAST
order() {
  sql "$1" "INSERT INTO orders SELECT generate_series($2, $3)"
  echo "The $1 server has committed the orders $2 to $3."
}

start old
old=$server
start new
echo "Without containers, the new server ends: $(grep -m 1 -o 'lock file .*' new.log)" | tee refused
kill -INT "$old"
wait "$old"

# A container has its own processes and its own shared memory.
container=(unshare --pid --ipc --fork --kill-child)
start old "${container[@]}"
old=$server
sql old 'SHOW server_version'
sql old 'CREATE TABLE orders (id int PRIMARY KEY)'
order old 1 100
start new "${container[@]}"
new=$server
pkill -INT --parent "$old"
wait "$old"
order new 101 200
timeout 100 tail --pid="$new" -f /dev/null
start new "${container[@]}"
echo "The log of the new server: $(grep -o 'database system was .*' new.log | tail -n 1)"
echo "Orders after that: $(sql new 'SELECT count(*) FROM orders')" | tee result

if ! grep -q 'already exists' refused || ! grep -qx 'Orders after that: 100' result; then
  echo "This is not what the top of the script says."; exit 1
fi
