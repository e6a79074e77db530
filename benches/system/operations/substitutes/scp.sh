#!/usr/bin/env bash
# scp [-r] SOURCE... TARGET: copies files between this machine and root@HOST:PATH.
arguments=()
for argument; do
    if [[ $argument =~ ^root@([^:]+):(/?)(.*) ]]; then
        base=/run/machines/${BASH_REMATCH[1]}
        [ -z "${BASH_REMATCH[2]}" ] || base=/proc/$(cat "$base/pid")/root
        argument=$base/${BASH_REMATCH[3]}
    fi
    arguments+=("$argument")
done
exec cp "${arguments[@]}"
