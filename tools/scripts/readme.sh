#!/usr/bin/env bash
# Runs the shell blocks of README.md and of the pages at the end of this script verbatim and in order, in temporary
# directories. Skips blocks that run `cargo`.
#
#     tools/scripts/readme.sh target/debug        # the directory with `sequor`
#
# Every command must succeed. A block must print every text that its comments have in "quotes". A command whose comment
# says "until Ctrl-C" receives SIGINT after 5 s. No line of code may exceed 90 columns, at which a browser cuts it off.
set -euo pipefail
root=$(realpath "$(dirname "$0")/../..")
PATH=$(realpath "$1"):$PATH
unset SEQUOR_CONTEXT
export no_proxy=localhost,127.0.0.1

# Runs a page in the working directory.
run_page() {
    page=$1
    blocks=$(mktemp -d -p "$scratch")
    awk -v directory="$blocks" '
        /^```/ { is_code = /sh|rust/; file = /sh/ ? sprintf("%s/%02d", directory, ++count) : ""; next }
        is_code && length > 90 { print FILENAME ":" FNR ": the line exceeds 90 columns"; exit 1 }
        file { print > file }' "$root/$page"

    for block in "$blocks"/*; do
        if grep -q '^cargo ' "$block"; then continue; fi
        sed -E '/ # .*until Ctrl-C/ s/^(.*[^ ]) +# .*$/timeout -s INT 5 \1 || [ $? = 124 ]/' "$block" > "$scratch/block"
        # Each block runs in its own session, so that its background processes can be killed with it. They hold the
        # pipe open until they have exited, so none of them still writes to the directory when it is removed.
        code=0
        setsid --wait bash -c 'bash -euo pipefail "$1"; code=$?; trap "" TERM; kill 0; exit $code' - "$scratch/block" \
            2>&1 < /dev/null | cat > "$scratch/printed" || code=$?
        missing=$(sed -En 's/^(.* )?# //p' "$block" | { grep -o '"[^"]*"' || true; } | tr -d '"' |
            while read -r expected; do grep -qF -- "$expected" "$scratch/printed" || echo "$expected"; done)
        if [ "$code" != 0 ] || [ -n "$missing" ]; then
            printf '%s\n' "== this block of $page" "$(< "$block")" "== exited with code $code and printed" \
                "$(< "$scratch/printed")" "== missing from the output" "$missing"
            exit 1
        fi
        printf '%3d lines of %s passed: %s …\n' "$(wc -l < "$block")" "$page" "$(head -n 1 "$block" | cut -c1-60)"
    done
}

stop_clusters() {
    find "$scratch" -name sequor-dev -prune -exec sequor dev --stop --data {} ';' > /dev/null
}

# Takes pairs of a directory and a page. Each page finds the files and the clusters that the previous ones have left.
run_pages() (
    scratch=$(mktemp -d)
    trap 'stop_clusters || true; rm -rf "$scratch"' EXIT
    while [ $# -gt 0 ]; do
        mkdir -p "$scratch/$1"
        cd "$scratch/$1"
        run_page "$2"
        shift 2
    done
)

run_pages first README.md first docs/tutorial.md
run_pages first README.md second docs/tutorial.md third docs/tour.md
run_pages first docs/topics.md
run_pages first docs/transactions.md
