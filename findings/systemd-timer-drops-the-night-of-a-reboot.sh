#!/usr/bin/env bash
# systemd timers: a nightly job that a reboot cuts off is not run again, also with Persistent=true
#
# Seen with  systemd 252 (252.39 in Debian 12). Needs root, and Linux 5.14 or later.
# Expected   With Persistent=true, systemd makes up for what was missed while the machine was down. So if the machine goes down
#            during the nightly backup, the backup runs after the boot.
# Seen       systemd notes that the timer has done its work when the job begins. After the boot, the job waits for the next
#            night, and no unit has failed. It makes no difference whether the machine was shut down or lost its power.
# Matters    Updates reboot machines at night, when backups, reports and invoices run, too. One night is missing then, or half
#            done. anacron notes the day when the job has ended, so that changing from anacron to a timer brings this about.
# Do         Let the job itself note that it is done, and start it at each boot, too. It has to end at once if nothing is open.
set -euo pipefail
require_version() {  # 'VERSION|...' COMMAND...
  [[ $("${@:2}" 2>&1) =~ (^|[^0-9.])(${1//./\\.})([^0-9]|$) ]] ||
    { echo "This script states version $1, but '${*:2}' prints: $("${@:2}" 2>&1)" >&2; exit 1; }
}
require_version 252 /lib/systemd/systemd --version

# systemd runs a second time here, for this script alone, with its own /run and its own cgroup.
if [ -z "${mounts_are_its_own:-}" ]; then mounts_are_its_own=yes exec unshare --mount bash "$0"; fi
work=$(mktemp -d)
group=/sys/fs/cgroup/${work##*/}
trap 'set +e; echo 1 > "$group/cgroup.kill"; wait 2> /dev/null; sleep 1; find "$group" -depth -type d -exec rmdir {} \;
  rm -rf "$work"' EXIT
cd "$work"
findmnt --types cgroup2 --mountpoint /sys/fs/cgroup > /dev/null || mount -t cgroup2 cgroup2 /sys/fs/cgroup
mkdir "$group" units
export SYSTEMD_UNIT_PATH="$work/units:" XDG_RUNTIME_DIR=/run XDG_DATA_HOME="$work/data"
systemd=/lib/systemd/systemd
$systemd --version | sed -n 1p

boot() {
  mount -t tmpfs tmpfs /run
  mkdir -p /run/systemd/system
  timeout 60 sh -c "echo 0 > $group/cgroup.procs; exec $systemd --user --unit=basic.target" >> log 2>&1 &
  timeout 30 sh -c 'until systemctl --user is-active --quiet basic.target 2> /dev/null; do sleep 0.1; done'
  timeout 30 systemctl --user start nightly.timer
}
shut_down() { timeout 30 systemctl --user exit; }
lose_power() { echo 1 > "$group/cgroup.kill"; }

cat > units/nightly.service << UNIT
[Service]
Type=oneshot
ExecStart=/bin/sh -c 'echo begins >> $work/job; sleep 5; echo ends >> $work/job'
UNIT
# night WAY: the machine goes down while the job runs, and is started again.
night() {
  rm -rf data job
  printf '%s\n' '[Timer]' "OnCalendar=$(date --date='5 seconds' +%T)" Persistent=true AccuracySec=1ms > units/nightly.timer
  boot
  timeout 20 sh -c 'until [ -e job ]; do sleep 0.1; done'
  sleep 1
  "$1"
  wait 2> /dev/null || true
  boot
  sleep 10
  echo "$1: the job $(paste -sd, job). Failed units: $(systemctl --user --failed --quiet | wc -l)." \
    "Next run: $(systemctl --user list-timers --quiet --no-pager | grep -o ' [0-9]*h left')"
  shut_down
  wait || true
}
{ night shut_down; night lose_power; } | tee result
if [ "$(grep -c 'the job begins. Failed units: 0' result)" != 2 ]; then
  echo "This is not what the top of the script says."; exit 1
fi
