#!/usr/bin/env bash
# Prometheus: what it could not send before a restart is never sent
#
# Seen with  Prometheus 2.42.0. Needs Debian 12 and curl.
# Expected   With remote_write, Prometheus sends all samples to a central server. If that is away for a while,
#            Prometheus later reads what is missing from its log on the disk, also if it was started again meanwhile.
# Seen       After a restart it sends only new samples. The others stay in its log and in its own database, and the
#            central server keeps a gap. Without the restart, all samples arrive.
# Matters    When the network or the central server has trouble, people start things again. Reports and alerts that use
#            the central server then know nothing of that time.
# Do         Start Prometheus again only when the central server has its newest samples.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill -KILL $(jobs -p) 2> /dev/null; wait 2> /dev/null; rm -rf "$work"' EXIT
cd "$work"

# The script unpacks Debian packages here. apt gets private package lists and runs no update hooks.
mkdir -p lists/partial
echo "Dir::State::Lists $work/lists; Dir::Cache $work; APT::Sandbox::User $(id -un); #clear APT::Update;" > apt.conf
apt-get -qq -c apt.conf update
apt-get -qq -c apt.conf download prometheus='2.42.0+*'
for package in *.deb; do dpkg -x "$package" debian; done
PATH=$work/debian/usr/bin:$PATH

prometheus --version 2>&1 | sed -n "s, (.*,,p"
free_port() { python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])'; }
branch=$(free_port)
central=$(free_port)
cat > branch.yml << YAML
global: { scrape_interval: 1s }
scrape_configs: [{ job_name: shop, static_configs: [{ targets: ["127.0.0.1:$branch"] }] }]
remote_write: [{ url: "http://127.0.0.1:$central/api/v1/write" }]
YAML
touch central.yml
# start NAME PORT [OPTION]: starts a Prometheus, and waits until it is ready.
start() {
  prometheus --config.file="$1.yml" --storage.tsdb.path="$1" --web.listen-address="127.0.0.1:$2" "${@:3}" 2>> "$1.log" &
  timeout 60 sh -c "until curl -sf 127.0.0.1:$2/-/ready; do sleep 0.1; done" > /dev/null
}
start_branch() { start branch "$branch"; branch_process=$!; }
start_central() { start central "$central" --web.enable-remote-write-receiver; central_process=$!; }
crash() { kill -KILL "$1"; wait "$1" 2> /dev/null || true; }
# ask PORT QUERY: prints a number.
ask() { curl -s --data-urlencode "query=$2" "127.0.0.1:$1/api/v1/query" | sed -n 's/.*,"\([0-9]*\).*/\1/p'; }
# compare: waits until the central server has samples from after this moment, and counts those from before it.
compare() {
  now=$(date +%s)
  for _ in $(seq 600); do
    newest=$(ask "$central" 'timestamp(up)')
    if [ "${newest:-0}" -gt $((now + 1)) ]; then break; fi
    sleep 0.1
  done
  all=$(ask "$branch" "count_over_time(up[10m] @ $now)")
  arrived=$(ask "$central" "count_over_time(up[10m] @ $now)")
  echo "$1: $arrived of $all samples have arrived."
}

start_central
start_branch
sleep 5
crash "$central_process"
sleep 15
start_central
compare 'The central server was away'
first_gap=$((all - arrived))

crash "$central_process"
sleep 15
crash "$branch_process"
start_branch
start_central
compare 'It was away again, and Prometheus was started again'
second_gap=$((all - arrived))
if [ "$first_gap" -gt 1 ] || [ "$second_gap" -lt 10 ]; then
  echo "This is not what the top of the script says."; exit 1
fi
