#!/usr/bin/env bash
# mosquitto: every second job goes to a worker that is dead
#
# Seen with  mosquitto 2.0.11. Needs Debian 12.
# Expected   Two workers have a shared subscription ($share), so each job goes to one of them. If one worker dies, the
#            other gets all jobs.
# Seen       mosquitto goes on to take turns between the two. The jobs of the dead worker wait in its session until a
#            worker of the same name connects.
# Matters    Where each new worker gets a new name, as in a Kubernetes Deployment, nobody does these jobs.
# Do         Give the workers fixed names, and start a dead one again, as this script does at the end. Or let them do
#            without sessions: then only the jobs that a worker has in hand are lost when it dies.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"

# The script unpacks Debian packages here. apt gets private package lists and runs no update hooks.
mkdir -p lists/partial
echo "Dir::State::Lists $work/lists; Dir::Cache $work; APT::Sandbox::User $(id -un); #clear APT::Update;" > apt.conf
apt-get -qq -c apt.conf update
apt-get -qq -c apt.conf download {mosquitto,mosquitto-clients,libmosquitto1}='2.0.11-*' libcjson1 libdlt2 libwrap0
for package in *.deb; do dpkg -x "$package" debian; done
PATH=$work/debian/usr/bin:$work/debian/usr/sbin:$PATH
export LD_LIBRARY_PATH=$work/debian/usr/lib/$HOSTTYPE-linux-gnu

port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
printf 'listener %s 127.0.0.1\nallow_anonymous true\n' "$port" > mosquitto.conf
mosquitto -v -c mosquitto.conf 2> log &
timeout 60 bash -c "until (exec 3<> /dev/tcp/127.0.0.1/$port) 2> /dev/null; do sleep 0.1; done"
grep -om 1 'mosquitto version [0-9.]*' log

# worker NAME: prints the jobs that it gets, for at most 60 seconds. Its session is kept for an hour.
worker() { exec mosquitto_sub -p "$port" -V 5 -i "$1" -c -x 3600 -q 1 -t '$share/workers/jobs' -W 60 2> /dev/null; }
publish() { for job in "$@"; do mosquitto_pub -p "$port" -q 1 -t jobs -m "$job"; done; }

worker anna > anna &
worker bert > bert & bert=$!
timeout 60 sh -c 'until [ "$(grep -c "Sending SUBACK" log)" = 2 ]; do sleep 0.1; done'
publish 1 2
timeout 60 sh -c 'until [ -s anna ] && [ -s bert ]; do sleep 0.1; done'
{ kill -KILL "$bert"; wait "$bert"; } 2> /dev/null || true
publish 3 4 5 6 7 8 9 10
sleep 5
echo "Anna did $(paste -sd ' ' anna), and Bert did $(paste -sd ' ' bert) before he died." | tee seen
worker bert > bert-again &
timeout 60 sh -c 'until [ "$(wc -l < bert-again)" = 4 ]; do sleep 0.1; done'
echo "When he is back, he does $(paste -sd ' ' bert-again)."
[ "$(wc -l < anna)" = 5 ] || { echo "This is not what the top of the script says."; exit 1; }
