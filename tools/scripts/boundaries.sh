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
excludes sequor-gateway 'raft|sequor-state|sequor-broker|sequor'
excludes sequor-migrate 'raft|sequor-broker|sequor'
excludes sequor 'sequor-(gateway|migrate)'

# Prints each dependency of a selection of packages, with its features. Those of `sequor` itself select its commands.
features() {
    cargo tree --locked --prefix none --format '{p} [{f}]' "$@" | sed -e 's/ (\*)$//' -e '/^sequor /d' | sort -u
}

all_tests=$(features --workspace)
for edges in no-dev normal,build,dev; do
    default_members=$(features --edges "$edges")
    if grep -vxFf <(echo "$all_tests") <<< "$default_members"; then
        echo "\`cargo test --workspace\` would compile these crates again, with more features." \
            "Enable those in tools/test-support/features/Cargo.toml" >&2
        exit 1
    fi
done

release=$(features -p sequor --features full --edges no-dev)
if grep -E 'fuzzing|test-util|test-transport|^sequor-client .*[[,]testing' <<< "$release"; then
    echo "a release must not have the features for tests" >&2
    exit 1
fi

for module in server log etcd kafka web_ui; do
    foreign="\bcrate::(?!(server|$module)\b)|super::(?!$module)(log|etcd|kafka|web_ui)\b"
    if grep -rnP --include '*.rs' "$foreign" "tools/gateway/src/$module"; then
        echo "the gateway's module $module may import only itself and server, each with a separate \`use\`" >&2
        exit 1
    fi
done

# The sources of the libraries and of `sequor`. The lab and the test harness run only on Linux.
sources=('*/src/*.rs' ':!benches' ':!tools/test-support')
conditions='target_(os|family|vendor)|sequor_portable|cfg\w*!?\(.*\b(unix|windows)\b'
interfaces='\bprocfs\w*::|\b(linux|macos|windows)::|"/(proc|sys)\b'
except_platform=(':!*/src/platform.rs' ':!*/src/platform/*')
if git grep --untracked -nP "$conditions|$interfaces" -- "${sources[@]}" "${except_platform[@]}"; then
    echo "code for one operating system belongs in the crate's module \`platform\`" >&2
    exit 1
fi

if git grep --untracked -nP '^[^/"]*((?<![.\w])f(data)?sync\(|\b(OFlags::|O_)D?SYNC\b)' -- "${sources[@]}"; then
    echo "use File::sync_all or File::sync_data: on macOS, only they flush the disk's cache (F_FULLFSYNC)" >&2
    exit 1
fi
