#!/usr/bin/env bash
# Runs the commands of docs/kubernetes.md, and checks the results with a Kafka client. run.py starts this script.
set -euo pipefail
repository=$(dirname "$0")/../../..
docs=$repository/docs
source "$repository/tools/package/trial.sh"

# Runs a program with the host names of the pods, which `sequor` on the workstation does not have.
in_cluster() { unshare --mount sh -c 'mount --bind /run/containers/hosts /etc/hosts && exec "$@"' - "$@"; }
kcat() { in_cluster kcat "$@"; }
uids() { kubectl get "$@" --output custom-columns=:metadata.uid --no-headers; }
upgrade() { helm upgrade sequor "$chart" --values values.yaml "$@"; }
lose_volume() {
    local pid
    pid=$(cat "/run/containers/sequor-$1.broker.pid")
    kill -STOP "$pid"
    rm -r "/run/containers/volumes/$(uids "pvc/data-sequor-$1")/data"
    kill -KILL "$pid"
}
recover() {
    follow kubernetes '1. Stop the brokers' "$1" '3. Replace the data' 'Install the chart'
    sequor status --wait 1min
    count=1000000 follow operations 'Resume after a restore'
    kubectl rollout status statefulset/sequor-gateway
}

helm package "$repository/tools/package/chart"
chart=$(basename sequor-*.tgz .tgz)-chart.tgz
mv sequor-*.tgz "$chart"
follow kubernetes 'Create the certificates' 'Choose the values'
helm lint --strict "$chart" --values values.yaml
render() { helm template "$chart" --values values.yaml "$@"; }
fails_with 'sequor retention set' render --set retention=30d
fails_with 'set broker.volumeSize' render --set broker.volumeSize=
fails_with 'at most 44 characters' render --name-template '{{ repeat 45 "a" }}'
fails_with 'image.tag in quotes' render --set-json image.tag=20261231
sed -i 's/^backup: {/& every: 5s,/' values.yaml

# The port-forward.
in_cluster socat TCP-LISTEN:7400,fork,reuseaddr,nodelay TCP:sequor-1.sequor:7400,nodelay 2> /dev/null &
follow kubernetes 'Install the chart' 'Grant access' 'Connect a Kafka client'
sequor retention list | grep 'default *30days'

section "an upgrade stops at the first broker that is not ready"
start_writer
before=$(uids pod/sequor-{1,2})
upgrade --set broker.env.SEQUOR_MTU=1
wait_for grep mtu /run/containers/sequor-3.broker.log
fails_with 'timed out' kubectl rollout status statefulset/sequor --timeout 10s
add_order 2
follow kubernetes 'Undo a failed upgrade'
test "$(uids pod/sequor-{1,2})" = "$before"

section "no upgrade starts while a broker is down"
lose_volume 2
wait_for grep 'no data directory' /run/containers/sequor-2.broker.log
before=$(uids pod/sequor-{1,2,3})
fails_with pre-upgrade upgrade --set broker.env.SEQUOR_MTU=1400,preUpgradeWait=3s
grep 'broker 2 is not ready' /run/containers/sequor-pre-upgrade-*.log
test "$(uids pod/sequor-{1,2,3})" = "$before"

follow kubernetes 'Replace a lost volume'
require_brokers 1 3 4
sed -i 's/^broker: {/& env: { SEQUOR_MTU: 1400 },/' values.yaml
follow kubernetes Upgrade
for n in 1 2 3; do grep -q SEQUOR_MTU=1400 "/proc/$(cat /run/containers/sequor-$n.broker.pid)/environ"; done
stop_writer
sequor member transfer 1
add_order 3

for n in 2 3; do lose_volume $n; done
recover '2b. Or recover from the remaining broker'
add_order 4

wait_for_backup kubectl exec sequor-backup-1 -- ls /volume
for n in 1 2 3; do lose_volume $n; done
recover '2a. Restore the latest backup'
add_order 5
section "upgraded, replaced, recovered and restored: the topic has each order once"
