#!/usr/bin/env bash
# kcat: a producer that reads a pipe sends nothing until 1,024 bytes have arrived
#
# Seen with  kcat 1.7.1 with librdkafka 2.0.2, from Debian 12. The broker is the mock cluster of librdkafka.
# Expected   kcat sends each line when it is complete, after `linger.ms` (5 ms).
# Seen       Complete lines wait for more input, however long that takes:
#              records after 63 lines of 16 bytes and 5 s: 0
#              records after one more line: 64
# Matters    `tail -f FILE | kcat -P` delays the last events of a quiet source, and loses them if kcat is killed.
# Do         Start kcat for each event, so that its input ends, or use another producer.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

# The script unpacks Debian packages here. apt gets private package lists and runs no update hooks.
mkdir -p lists/partial
echo "Dir::State::Lists $work/lists; Dir::Cache $work; APT::Sandbox::User $(id -un); #clear APT::Update;" > apt.conf
apt-get -qq -c apt.conf update
apt-get -qq -c apt.conf download kcat='1.7.1-*' librdkafka1='2.0.2-*' libyajl2
for package in *.deb; do dpkg -x "$package" debian; done
PATH=$work/debian/usr/bin:$PATH
export LD_LIBRARY_PATH=$work/debian/usr/lib/$HOSTTYPE-linux-gnu

# The producer exits when this script closes the pipe.
exec 3> >(kcat -P -b unused -X test.mock.num.brokers=1 -t events -p 0 2> log)
printf '%015d\n' {1..63} >&3
sleep 5
broker=$(grep -om1 '127.0.0.1:[0-9]*' log)
records() { kcat -C -b "$broker" -t events -p 0 -e -q | wc -l; }

before=$(records)
echo "records after 63 lines of 16 bytes and 5 s: $before"
printf '%015d\n' 64 >&3
sleep 2
after=$(records)
echo "records after one more line: $after"
[ "$before $after" = "0 64" ] || { echo "changed"; exit 1; }
echo reproduced
