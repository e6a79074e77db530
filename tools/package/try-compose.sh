#!/usr/bin/env bash
# Runs the commands of docs/containers.md, and checks the results with a Kafka client. Requires Docker with Compose,
# kcat, curl and openssl, and the ports of compose.yaml. `just compose` runs it without a Docker engine.
#
#     tools/package/try-compose.sh target/package/out
#
# Without a release directory, the script uses the `sequor` on the PATH, and an image that is already loaded.
set -euo pipefail
here=$(realpath "$(dirname "$0")")
docs=$here/../../docs
source "$here/trial.sh"

scratch=$(mktemp -d)
cp "${1:-$here}/compose.yaml" "$scratch"
if [ $# = 1 ]; then
    docker load --input "$1"/sequor-*-"$HOSTTYPE"-image.tar
    tar -xzf "$1"/sequor-*-"$HOSTTYPE"-linux.tar.gz -C "$scratch" --strip-components 1
    PATH=$scratch:$PATH
fi
cd "$scratch"
export COMPOSE_PROJECT_NAME=sequor-try-$$ SEQUOR_BACKUP_EVERY=5s
trap 'docker compose down; rm -rf "$scratch"' EXIT

# The service broker-$1 loses the data of broker $2.
lose_data() {
    docker compose kill "broker-$1"
    rm -r "prod/broker-$2"
}

fails_with SEQUOR_USER docker compose config
follow containers 'Start the cluster'
sequor retention list | grep 'default *30days'
wait_for curl --fail --cacert gateway/tls.pem https://localhost:4437/readyz
follow containers 'Connect a Kafka client'

section "an upgrade stops at the first broker that is not ready"
start_writer
sed -i 's/^    SEQUOR_HTTP: .*/&\n    SEQUOR_MTU: "1"/' compose.yaml
fails_with 'broker 1 is not ready' bash -c "$(commands containers Upgrade | sed s/1min/10s/)"
add_order 2
sed -i '/SEQUOR_MTU/s/1/1400/' compose.yaml
docker compose up --detach broker-1
follow containers Upgrade

lose_data 2 2
follow containers 'Replace a lost data directory'
require_brokers 1 3 4
stop_writer
sequor member transfer 1
add_order 3

lose_data 2 4
lose_data 3 3
follow containers 'Recover from quorum loss' 'Switch to the new cluster'
wait_for gateway_is_up
add_order 4

wait_for_backup ls backups
for n in 1 2 3; do lose_data $n $n; done
follow containers 'Restore a backup' 'Switch to the new cluster'
count=1000000 follow operations 'Resume after a restore'
wait_for gateway_is_up
add_order 5
section "upgraded, replaced, recovered and restored: the topic has each order once"
