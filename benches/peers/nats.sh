#!/usr/bin/env bash
# NATS JetStream with three replicas. Set NATS_SYNC=always if the version supports it (2.10 and newer). Otherwise a
# stream is fsynced every two minutes, and an acknowledgement means only that a quorum has the message in memory.
source "$(dirname "$0")/lib.bash"
NATS=${NATS:-nats-server}
NATS_SYNC=${NATS_SYNC:-}
# Debian installs nats-server in /usr/sbin.
PATH=$PATH:/usr/sbin

install() { apt_install nats-server; }

version() { "$NATS" -v | sed -n 's/^nats-server: v//p' | grep .; }

start() {
    local i routes="" durability="page cache: no fsync before the acknowledgement"
    [ -n "$NATS_SYNC" ] && durability="fsync (sync_interval: $NATS_SYNC)"
    for i in 0 1 2; do routes+="${routes:+, }\"nats-route://127.0.0.1:${PEER[i]}\""; done
    for i in 0 1 2; do
        cat > "$DIR/node-$i.conf" <<CONF
server_name: node-$i
listen: "127.0.0.1:${CLIENT[i]}"
client_advertise: "127.0.0.1:${CLIENT[i]}"
max_payload: 8MB
jetstream {
  store_dir: "$DIR/node-$i"
  ${NATS_SYNC:+sync_interval: $NATS_SYNC}
}
cluster {
  name: bench
  listen: "127.0.0.1:${PEER[i]}"
  advertise: "127.0.0.1:${PEER[i]}"
  routes: [ $routes ]
}
CONF
        node "$i" "$NATS" -c "$DIR/node-$i.conf"
    done
    serve "$(version)" "$durability" "R3, file storage, plaintext"
}

main "$@"
