#!/usr/bin/env bash
# journalctl --cursor-file: after a quiet time, the next error is not shown
#
# Seen with  systemd 252 (252.39 in Debian 12). Needs root. Newer versions are mended, see issue 30288 of systemd.
# Expected   A nightly job sends new errors to somebody. "journalctl --priority=err --cursor-file=FILE" shows each of them once.
# Seen       The file names the last error that was shown. When the journal has become so long that this one was deleted,
#            journalctl goes to the next error and skips it, as if that were the one that it had shown.
# Matters    Where errors are rare, the first one after some weeks is never sent, and this is often the one that matters.
# Do         Use --since with the time of the last run.
set -euo pipefail
require_version() {  # 'VERSION|...' COMMAND...
  [[ $("${@:2}" 2>&1) =~ (^|[^0-9.])(${1//./\\.})([^0-9]|$) ]] ||
    { echo "This script states version $1, but '${*:2}' prints: $("${@:2}" 2>&1)" >&2; exit 1; }
}
require_version 252 journalctl --version

# A second journald runs here, for this script alone, with its own /run. It leaves the messages of the kernel alone.
if [ -z "${mounts_are_its_own:-}" ]; then mounts_are_its_own=yes exec unshare --mount bash "$0"; fi
work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
mount -t tmpfs tmpfs /run
mkdir -p /run/systemd/journald.conf.d
printf '%s\n' '[Journal]' Storage=volatile ReadKMsg=no Audit= > /run/systemd/journald.conf.d/finding.conf
timeout 60 /lib/systemd/systemd-journald 2> log &
timeout 20 sh -c 'until [ -S /run/systemd/journal/stdout ] && [ -d /run/log/journal ]; do sleep 0.1; done'
journalctl --version | sed -n 1p

journal() { timeout 20 journalctl --quiet --directory=/run/log/journal "$@"; }
log() { systemd-cat --priority="$1" echo "$2"; }
report() {
  timeout 20 journalctl --sync
  echo "$1: $(journal --priority=err --output=cat --cursor-file=cursor | paste -sd,)"
}
log err 'disk 1 is failing'
report Monday
log err 'disk 2 is failing'
report Tuesday
# Weeks go by. The journal is continued in a new file, and the old one is deleted.
timeout 20 journalctl --rotate
log info 'all is well'
journal --vacuum-files=1
log err 'disk 3 is failing'
report 'Weeks later' | tee result
log err 'disk 4 is failing'
report 'A day after'
echo "The journal has: $(journal --priority=err --output=cat | paste -sd,)"
[ "$(cat result)" = 'Weeks later: ' ] || { echo "This is not what the top of the script says."; exit 1; }
