#!/usr/bin/env bash
# Checks the layers of the architecture: see "Code layout" in CONTRIBUTING.md.
set -euo pipefail
cd "$(dirname "$0")/../.."

# Fails if the package $1 depends on a crate whose name matches the pattern $2.
excludes() {
    local tree
    tree=$(cargo tree --locked -p "$1" -e normal --prefix none)
    if grep -E "^($2) " <<< "$tree"; then
        echo "$1 must not depend on these crates" >&2
        exit 1
    fi
}

excludes sequor-state 'raft|quinn|tokio|sequor-client'
excludes sequor-broker sequor-client
excludes sequor-gateway 'raft|sequor-broker|sequor'
excludes sequor-migrate 'raft|sequor-broker|sequor'
excludes sequor-capture 'raft|sequor-broker|sequor|sequor-migrate'
excludes sequor 'sequor-(gateway|migrate|capture)'

for module in server log etcd kafka web_ui; do
    foreign="\bcrate::(?!(server|$module)\b)|super::(?!$module)(log|etcd|kafka|web_ui)\b"
    if grep -rnP --include '*.rs' "$foreign" "tools/gateway/src/$module"; then
        echo "the gateway's module $module may import only itself and server, each with a separate \`use\`" >&2
        exit 1
    fi
done
