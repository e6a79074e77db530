#!/usr/bin/env bash
# The newest NATS, installed as a Go module, with sync_interval: always.
here=$(dirname "$(realpath "$0")")
home=${SEQUOR_PEERS:-${XDG_CACHE_HOME:-$HOME/.cache}/sequor-peers}
export NATS=$home/nats-server NATS_SYNC=${NATS_SYNC-always}
if [ "${1:-}" = install ]; then
    source "$here/lib.bash"
    [ -x "$NATS" ] && exit 0
    command -v go > /dev/null || skip "nats-server: there is no Go toolchain here"
    GOBIN=$home go install github.com/nats-io/nats-server/v2@v2.15.2 || skip "nats-server: go install failed"
    exit 0
fi
exec "$here/nats.sh" "$@"
