#!/usr/bin/env bash
# mosquitto_sub: asked for one message, it also takes the others, and throws them away
#
# Seen with  mosquitto 2.0.11. Needs Debian 12.
# Expected   "mosquitto_sub -c -q 2 -C 1" takes one message that waits for this client, and leaves the others for the
#            next call. QoS 2 is "exactly once".
# Seen       The first call prints the first of five jobs. The other calls print nothing. The broker sends up to 20
#            messages ahead, and mosquitto_sub confirms them all before it ends. With QoS 1 no job is lost, but some
#            come several times.
# Matters    A shell script that does one job after another does one of five. The broker has nothing left to deliver.
# Do         Use MQTT 5, as this script does the second time. There, mosquitto_sub tells the broker how many messages it
#            wants.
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
mosquitto -c mosquitto.conf 2> log &
timeout 60 bash -c "until (exec 3<> /dev/tcp/127.0.0.1/$port) 2> /dev/null; do sleep 0.1; done"
grep -om 1 'mosquitto version [0-9.]*' log

# work_with NAME OPTIONS: a worker subscribes and leaves, five jobs come, and the worker asks for one job at a time.
work_with() {
  local name=$1 jobs=
  shift
  worker() { timeout 60 mosquitto_sub -p "$port" -i "$name" -t "$name" -c -q 2 "$@"; }
  worker "$@" -E
  for job in 1 2 3 4 5; do mosquitto_pub -p "$port" -q 2 -t "$name" -m "job$job"; done
  for _ in 1 2 3 4 5; do jobs+=" $(worker "$@" -C 1 -W 5 2> /dev/null || echo nothing)"; done
  echo "$name:$jobs"
}
work_with usual | tee usual
work_with mqtt5 -V 5 -x 3600 | tee mqtt5
if [ "$(cat usual)" != 'usual: job1 nothing nothing nothing nothing' ] ||
  [ "$(cat mqtt5)" != 'mqtt5: job1 job2 job3 job4 job5' ]; then
  echo "This is not what the top of the script says."; exit 1
fi
