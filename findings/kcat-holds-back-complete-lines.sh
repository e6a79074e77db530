#!/usr/bin/env bash
# kcat: a producer that reads a pipe sends nothing until 1,024 bytes have arrived.
#
# Versions: kcat 1.7.1 with librdkafka 2.0.2, from Debian 12. The broker is the mock cluster of librdkafka.
# Prerequisites: root, if kcat is not installed.
#
# Expected: kcat sends each line when it is complete, after `linger.ms` (5 ms).
# Observed: complete lines wait for more input, however long that takes:
#
#   records after 63 lines of 16 bytes and 5 s: 0
#   records after one more line: 64
#
# Impact: `tail -f FILE | kcat -P` delays the last events of a quiet source, and loses them if kcat is killed.
# Workaround: start kcat for each event, so that its input ends, or use another producer.
set -euo pipefail
command -v kcat > /dev/null || { apt-get update && apt-get install -y --no-install-recommends kcat=1.7.1-2; }
[[ $(kcat -V) == *'Version 1.7.1 '* ]] || { echo "another version of kcat is installed"; exit 1; }
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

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
