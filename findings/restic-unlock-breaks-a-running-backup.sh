#!/usr/bin/env bash
# restic: in containers, "restic unlock" removes the lock of a running backup, which then cannot be restored
#
# Seen with  restic 0.14.0, 0.18.1. Needs micromamba and root.
# Expected   "restic unlock" removes only locks of processes that have ended. So "restic forget --prune" refuses to work
#            after it if a backup is running.
# Seen       restic looks for the process if the lock names its own host. In another container it cannot see it, removes
#            the lock, and deletes what the backup has stored so far. The backup says that its snapshot is saved, and
#            ends with code 0. Its files cannot be restored.
# Matters    Many scripts begin with "restic unlock", because a killed backup leaves its lock. The manual recommends a
#            fixed host name for containers, so that restic finds the last backup. Issue 4922 of restic describes the
#            same for flatpak.
# Do         Give each container a host name of its own, and the name of the backup with --host. This script does that
#            the second time.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill -KILL $(jobs -p) 2> /dev/null; wait 2> /dev/null; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge restic=0.18.1
PATH=$work/conda/bin:$PATH
restic version
export HOME=$work RESTIC_REPOSITORY=$work/repository RESTIC_PASSWORD=secret

# container HOSTNAME SCRIPT: a container has its own processes and its own host name.
container() { exec unshare --pid --fork --kill-child --mount-proc --uts sh -c "hostname $1; $2"; }
# run HOST-OF-THE-BACKUP HOST-OF-THE-CLEANUP
run() {
  local code=0
  rm -rf repository restored photos
  mkdir photos
  restic init --quiet
  for note in monday tuesday; do echo $note > photos/note; restic backup --quiet --host nas photos; done
  head -c 100000000 /dev/urandom > photos/summer
  # The next backup takes ten seconds. Its container has started 99 other processes before.
  container "$1" 'for number in $(seq 99); do sleep 0; done
    restic backup --host nas --limit-upload 10000 photos' > backup 2> log & backup=$!
  timeout 60 sh -c 'until [ -n "$(find repository/data -size +8M ! -name "*tmp*")" ]; do sleep 0.1; done'
  (container "$2" 'restic unlock; restic forget --host nas --keep-last 1 --prune') > cleanup 2>&1 || code=$?
  echo "Cleanup: code $code"
  timeout 60 sh -c 'until grep -q "^snapshot .* saved" backup; do sleep 0.1; done'
  echo "Backup: $(grep '^snapshot' backup)"
  restic restore latest --target restored > /dev/null 2>&1 || true
  cmp -s photos/summer "$(find restored -name summer)" && echo 'The photos are restored.' || echo 'The photos are lost.'
  kill -KILL "$backup" 2> /dev/null || true
  wait "$backup" 2> /dev/null || true
}
run backup backup | tee usual
echo 'With two host names:'
run backup cleanup
grep -q 'The photos are lost' usual || { echo "This is not what the top of the script says."; exit 1; }
