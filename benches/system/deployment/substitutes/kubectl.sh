#!/usr/bin/env bash
# kubectl exec [--stdin] POD -- COMMAND: runs the command in the pod's toolbox. All else goes to the real kubectl.
[ "$1" = exec ] || PATH=${PATH#/run/bin:} exec kubectl "$@"
if [ "$2" = --stdin ]; then shift; else exec < /dev/null; fi
pid=$(cat "/run/containers/$2.toolbox.pid")
user=$(stat --format %u "/proc/$pid")
exec nsenter --target "$pid" --net --mount --root --wd --setuid "$user" --setgid "$user" /bin/env -i PATH=/bin "${@:4}"
