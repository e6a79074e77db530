#!/usr/bin/env bash
# Debian's etcd. A write is acknowledged after a quorum has fsynced it to the write-ahead log.
source "$(dirname "$0")/lib.bash"
ETCD=${ETCD:-etcd}

install() { apt_install etcd-server; }

version() { "$ETCD" --version | sed -n 's/^etcd Version: //p' | grep .; }

start() {
    local members="" i
    for i in 0 1 2; do members+="${members:+,}node-$i=http://127.0.0.1:${PEER[i]}"; done
    for i in 0 1 2; do
        node "$i" "$ETCD" --name "node-$i" --data-dir "$DIR/node-$i" \
            --listen-peer-urls "http://127.0.0.1:${PEER[i]}" \
            --initial-advertise-peer-urls "http://127.0.0.1:${PEER[i]}" \
            --listen-client-urls "http://127.0.0.1:${CLIENT[i]}" \
            --advertise-client-urls "http://127.0.0.1:${CLIENT[i]}" \
            --initial-cluster "$members" --initial-cluster-state new \
            --quota-backend-bytes 8589934592 --max-txn-ops 65536 --max-request-bytes 16777216 \
            --logger zap --log-level error
    done
    serve "$(version)" "fsync by a majority" "defaults; plaintext; max-txn-ops 65536"
}

main "$@"
