#!/usr/bin/env bash
# logrotate: stopped while it compresses, it throws the log away the next time, and reports success
#
# Seen with  logrotate 3.21.0 (Debian 12), gzip 1.12.
# Expected   The machine or container goes down while a rotated log is being compressed. The full file is still there
#            beside the half archive, so the next run compresses it once more, or complains.
# Seen       The next run moves the half archive on as if it were whole (app.log.1.gz becomes app.log.2.gz) and renames
#            the new log over the full file. What the archive lacks is gone. logrotate prints nothing and ends with 0.
# Matters    A log that is a record (payments, an audit, input for a later import) loses whatever was rotated that day.
# Do         Add "delaycompress" or "dateext" to "compress". With either of them the full file was kept in the same
#            test.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill -9 -- "-${run:-}" 2> /dev/null; rm -rf "$work"' EXIT
cd "$work"

# The script unpacks Debian packages here. apt gets private package lists and runs no update hooks.
mkdir -p lists/partial
echo "Dir::State::Lists $work/lists; Dir::Cache $work; APT::Sandbox::User $(id -un); #clear APT::Update;" > apt.conf
apt-get -qq -c apt.conf update
apt-get -qq -c apt.conf download logrotate='3.21.0-*' libpopt0
for package in *.deb; do dpkg -x "$package" debian; done
PATH=$work/debian/usr/sbin:$PATH
export LD_LIBRARY_PATH=$work/debian/usr/lib/$HOSTTYPE-linux-gnu

require_version() {  # 'VERSION|...' COMMAND...
  [[ $("${@:2}" 2>&1) =~ (^|[^0-9.])(${1//./\\.})([^0-9]|$) ]] ||
    { echo "This script states version $1, but '${*:2}' prints: $("${@:2}" 2>&1)" >&2; exit 1; }
}
require_version 1.12 gzip --version
logrotate --version 2>&1 | sed -n 1p
cat > rotate.conf << CONF
$work/app.log {
    size 1
    rotate 9
    compress
    create
}
CONF
lines() { zcat -qf app.log* 2> /dev/null | wc -l || true; }     # in the log and in all that was rotated

seq 20000000 > app.log
echo "lines written: $(lines)"

# The machine goes down as soon as a part of the archive is on the disk: logrotate and gzip end at one moment.
setsid logrotate -s state rotate.conf &
run=$!
timeout 180 sh -c 'until [ -s app.log.1.gz ]; do sleep 0.1; done'
kill -9 -- "-$run"
wait "$run" 2> /dev/null || true
echo "files after it was killed:    $(echo app.log*)"
full=$(wc -l < app.log.1)

# The machine is up again, the application goes on, and the next rotation is due.
echo 'the first line after the restart' > app.log
timeout 180 logrotate -s state rotate.conf
echo "files after the next run:     $(echo app.log*)"
left=$(lines)
echo "lines still there: $left"
[ "$full" = 20000000 ] && [ "$left" -lt 20000000 ] || { echo "This is not what the top of the script says."; exit 1; }
