#!/usr/bin/env bash
# Runs an image with compose.yaml, kills a broker, and gives all brokers new addresses. Requires Docker with Compose.
#
#     tools/package/try-compose.sh target/package/out/sequor-0.1.0-x86_64-image.tar
set -euo pipefail
here=$(realpath "$(dirname "$0")")
[ $# = 1 ] || { sed -n '2,/^[^#]/s/^# \{0,1\}//p' "$0" >&2; exit 2; }
docker load --input "$1"

scratch=$(mktemp -d)
cd "$scratch"
trap 'docker compose down --volumes --remove-orphans > log 2>&1 || cat log; rm -rf "$scratch"' EXIT
export COMPOSE_PROJECT_NAME=sequor-try-$$
# Some container engines cannot raise this limit.
sed "s/nofile: [0-9]*/nofile: $(ulimit -Hn)/" "$here/compose.yaml" > compose.yaml
client() { docker compose run --rm --no-TTY sequor --request-timeout 60s "$@"; }

docker run --rm --user 0:0 --volume "$PWD:/made" sequor:0.1.0 \
    certs init /made/cluster --listen broker-1:7400,broker-2:7400,broker-3:7400
docker compose up --detach
seq 5 | client append --producer import/1
docker compose kill --signal KILL broker-2
seq 10 | client append --producer import/1
docker compose down
docker compose up --detach broker-3
docker compose up --detach
seq 10 | client append --producer import/1
[ "$(client tail --from start)" = "$(seq 10)" ]
client check
echo "the log has each line exactly once"
