#!/usr/bin/env bash
# systemd path units: a file that arrives while the service is working is never handled
#
# Seen with  systemd 252 (252.39 in Debian 12). Needs root, and cgroup version 2.
# Expected   A path unit starts a service when something changes in a folder. The manual says that systemd looks at the folder
#            again when the service ends, and starts it again at once. So it also handles what came in the meantime.
# Seen       That is true for DirectoryNotEmpty=, but not for PathChanged= and PathModified=. The second upload stays where it
#            is until some other file arrives. The unit waits, and nothing has failed.
# Matters    The last of several uploads, or the last change to a list of users, is not processed. It happens only when two
#            changes are close together, so that tests rarely show it.
# Do         Use DirectoryNotEmpty=, and let the service move away or delete each file that it has handled.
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
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; find "$group" -depth -type d -exec rmdir {} \;; rm -rf "$work"' EXIT
cd "$work"
findmnt --types cgroup2 --mountpoint /sys/fs/cgroup > /dev/null || mount -t cgroup2 cgroup2 /sys/fs/cgroup
mkdir "$group"
mount -t tmpfs tmpfs /run
mkdir -p /run/systemd/system incoming handled units
export XDG_RUNTIME_DIR=/run SYSTEMD_UNIT_PATH="$work/units:"

# The service takes the files that it finds, and needs two seconds for them.
cat > import.sh << SH
cd "$work/incoming"
files=\$(echo *)
sleep 2
mv \$files ../handled
SH
for option in PathChanged PathModified DirectoryNotEmpty; do
  printf '[Path]\n%s=%s\n' "$option" "$work/incoming" > "units/$option.path"
  printf '[Service]\nType=oneshot\nExecStart=/bin/sh %s\n' "$work/import.sh" > "units/$option.service"
done
systemd=/lib/systemd/systemd
$systemd --version | sed -n 1p
timeout 120 sh -c "echo 0 > $group/cgroup.procs; exec $systemd --user --unit=basic.target" > log 2>&1 &
timeout 30 sh -c 'until systemctl --user is-active --quiet basic.target 2> /dev/null; do sleep 0.1; done'

for option in PathChanged PathModified DirectoryNotEmpty; do
  rm -f incoming/* handled/*
  timeout 30 systemctl --user start "$option.path"
  touch incoming/first
  timeout 30 sh -c "until systemctl --user show -p ActiveState $option.service | grep -q activating; do sleep 0.1; done"
  sleep 1
  touch incoming/second
  sleep 10
  echo "$option=: handled: $(ls -x handled); still there: $(ls -x incoming); the path unit is" \
    "$(systemctl --user show --value -p SubState "$option.path"), failed units: $(systemctl --user --failed --quiet | wc -l)"
  timeout 30 systemctl --user stop "$option.path"
done | tee result
if [ "$(grep -c 'handled: first; still there: second; the path unit is waiting, failed units: 0' result)" != 2 ]; then
  echo "This is not what the top of the script says."; exit 1
fi
