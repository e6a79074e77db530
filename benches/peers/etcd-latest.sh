#!/usr/bin/env bash
# The newest etcd, built from its Go module. `etcd.d` is a minimal main package, because `go install` cannot install
# etcd's own (its go.mod has replace directives).
here=$(dirname "$(realpath "$0")")
export ETCD=${SEQUOR_PEERS:-${XDG_CACHE_HOME:-$HOME/.cache}/sequor-peers}/etcd
if [ "${1:-}" = install ]; then
    source "$here/lib.bash"
    [ -x "$ETCD" ] && exit 0
    command -v go > /dev/null || skip "etcd: there is no Go toolchain here"
    mkdir -p "$PEERS_HOME"
    (cd "$here/etcd.d" && go build -o "$ETCD" .) || skip "etcd: go build failed"
    exit 0
fi
exec "$here/etcd.sh" "$@"
