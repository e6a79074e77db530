#!/bin/sh
# ssh root@HOST COMMAND: runs the command in the namespaces of a machine.
machine=/run/machines/${1#root@}
shift
exec nsenter --target "$(cat "$machine/pid")" --net --mount \
    env -i --chdir="$machine" HOME="$machine" PATH="$machine/bin:$PATH" sh -c "$*"
