# shellcheck shell=bash
# What the trials of the Debian package, the Compose file and the Helm chart share. Set `docs` to the directory of the
# pages, and source this file.

# Prints the `sh` blocks below heading $2 of page $1. Fails if there are none.
commands() {
    awk -v heading="$2" '
        /^ *```/ { is_block = /```sh$/; next }
        is_block && is_section { print; found = 1 }
        !is_block && sub(/^#+ /, "") { is_section = $0 == heading }
        END { exit !found }' "${docs:?}/$1.md"
}

section() { printf '\n== %s s: %s\n' $SECONDS "$*"; }

# Runs the commands of page $1 below each of the other arguments.
follow() {
    local page=$1 heading script
    for heading in "${@:2}"; do
        section "$page.md: $heading"
        script=$(commands "$page" "$heading")
        eval "$script"
    done
}

# Runs a command, which must fail and print $1.
fails_with() {
    if "${@:2}" > failure 2>&1 || ! grep -F -- "$1" failure; then
        cat failure
        echo "expected a failure with '$1'"
        return 1
    fi
}

# Repeats a command until it succeeds, for up to two minutes.
wait_for() {
    local deadline=$((SECONDS + 120))
    until "$@" > attempt 2>&1; do
        ((SECONDS < deadline)) || { cat attempt; echo "timed out: $*"; return 1; }
        sleep 0.5
    done
}

# Appends order $1 with a Kafka client. The topic must then have the orders 1 to $1, each once, and the consumer group
# must get only the new one.
add_order() {
    echo "order $1" | kcat -F kafka.conf -t orders -P -X enable.idempotence=true -X message.timeout.ms=60000
    kcat -F kafka.conf -t orders -C -e | diff - <(seq -f 'order %g' "$1")
    kcat -F kafka.conf -G billing -e orders | diff - <(echo "order $1")
}

gateway_is_up() { kcat -F kafka.conf -L; }

# The arguments must be the ids of all brokers, which must become ready.
require_brokers() {
    test "$(sequor status --wait 1min | awk 'NR > 1 { print $1 }' | xargs)" = "$*"
}

# Waits for a backup that starts after this call. The arguments are a command that lists the backup directory.
wait_for_backup() {
    local now
    now=$(date -u +%Y%m%dT%H%M%S)
    has_backup() { [[ $("$@" | grep '\.backup$' | tail -n 1 | cut -d Z -f 1) > $now ]]; }
    wait_for has_backup "$@"
}

# Appends records until `stop_writer`, which requires each of them exactly once.
start_writer() {
    (i=0; until [ -e stop ]; do echo $((++i)); sleep 0.05; done) | tee sent | sequor append --producer writer &
    writer=$!
}

stop_writer() {
    touch stop
    wait "$writer"
    test -s sent
    sequor tail --producer writer --from start | cmp - sent
}
