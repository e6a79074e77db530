#!/usr/bin/env bash
# etcdctl: runs the common commands in each round, with a watch, a lock, a leadership and a lease held throughout.
export ETCDCTL_ENDPOINTS=$ETCD_ENDPOINTS
trap 'kill $(jobs -p)' EXIT

ctl() { timeout 20 ./program "$@" 2>&1; }

# expect PATTERN COMMAND...: fails the round unless the command's output, joined into one line, matches.
expect() {
    local output
    output=$("${@:2}" | paste -sd ' ')
    [[ $output =~ $1 ]] && return
    echo "${*:2}" >&2
    echo "$2 $3 printed \"$output\""
    exit
}

# wait_for_line LINE FILE
wait_for_line() {
    for _ in {1..300}; do grep -qx "$1" "$2" && return || sleep 0.1; done
    echo "$2 did not print $1"
    exit
}

transact() { printf 'value("/ctl/key") = "%s"\n\nput /ctl/key "%s"\n\nget /ctl/key\n\n' "$1" "$2" | ctl txn; }

round() {
    expect '^OK$' ctl put /ctl/key "$1"
    expect "^/ctl/key $1$" ctl get /ctl/key
    expect '^SUCCESS +OK$' transact "$1" "$1-changed"
    expect "^FAILURE +/ctl/key $1-changed$" transact "$1" never
    wait_for_line "$1-changed" watch.out
    expect '^1$' ctl del /ctl/key

    expect "^$(< lock.out) $" ctl get --prefix --keys-only /ctl/held/
    expect '^inside$' ctl lock /ctl/free echo inside
    expect '^/ctl/leader/[0-9a-f]+ first$' timeout 3 ./program elect --listen /ctl/leader

    expect 'TTL\(20s\), remaining\([0-9]+s\), attached keys\(\[/ctl/kept\]\)' ctl lease timetolive --keys "$kept"
    expect "$kept" ctl lease list
    brief=$(ctl lease grant 60 | cut -d ' ' -f 2)
    expect '^OK$' ctl put --lease "$brief" /ctl/brief value
    expect 'revoked$' ctl lease revoke "$brief"
    expect '^$' ctl get /ctl/brief

    expect '^([^ ]+ is healthy: [a-z ]+: took = [^ ]+ ?)+$' ctl endpoint health
    expect '^([^ ]+ is healthy: [a-z ]+: took = [^ ]+ ?)+$' ctl endpoint health --cluster
    expect "^${ETCD_ENDPOINTS//,/, [0-9a-f]+, 3\\..* }, [0-9a-f]+, 3\\." ctl endpoint status
    expect "^[0-9a-f]+, started, .*http://(${ETCD_ENDPOINTS//,/|})" ctl member list
    expect '^$' ctl alarm list
    echo ok
}

rm -f ./*.out
kept=$(ctl lease grant 20 | cut -d ' ' -f 2)
./program lease keep-alive "$kept" > lease.out &
ctl put --lease "$kept" /ctl/kept value >&2
./program watch --rev 1 /ctl/key > watch.out &
./program lock --ttl 20 /ctl/held > lock.out &
./program elect /ctl/leader first > elect.out &
wait_for_line '/ctl/held/.*' lock.out
wait_for_line first elect.out
while read -r name; do (round "$name" < /dev/null); done
