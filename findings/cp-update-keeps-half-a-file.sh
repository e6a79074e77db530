#!/usr/bin/env bash
# cp -u, rsync -u --inplace: a file that was copied in part is never completed
#
# Seen with  cp from GNU coreutils 9.1, rsync 3.5.0. Installs Debian's package rsync if it is missing (as root).
# Expected   If a copy stops half way, because the disk is full or the machine goes down, the same command with -u ("update")
#            copies what is missing.
# Seen       The half file on the target was written today, so it is newer than the original. The next run skips it, and ends
#            with code 0.
# Matters    "cp -au" is a common way to continue a large copy. Whoever then deletes the originals has lost the rest of a file.
# Do         Use rsync without -u, or "rsync -au --partial". The second one dates a half file back to 1970, as this script shows.
set -euo pipefail

command -v rsync > /dev/null || { apt-get -qq update; apt-get -qq -y install rsync > /dev/null; }
require_version() {  # 'VERSION|...' COMMAND...
  [[ $("${@:2}" 2>&1) =~ (^|[^0-9.])(${1//./\\.})([^0-9]|$) ]] ||
    { echo "This script states version $1, but '${*:2}' prints: $("${@:2}" 2>&1)" >&2; exit 1; }
}
require_version 9.1 cp --version
require_version 3.5.0 rsync --version
# The target is mounted for this script alone, so nothing needs to be unmounted.
if [ -z "${mounts_are_its_own:-}" ]; then mounts_are_its_own=yes exec unshare --map-root-user --mount bash "$0"; fi

work=$(mktemp -d)
trap 'umount "$work/disk"; rm -rf "$work"' EXIT
cd "$work"
mkdir photos disk
head -c 3000000 /dev/urandom > photos/summer
touch -d '1 week ago' photos/summer
mount -t tmpfs tmpfs disk
cp --version | sed -n 1p
rsync --version | sed -n 1p

copy() { timeout 60 "$@" 2>> log; }
for command in 'cp -au' 'rsync -au --inplace' 'rsync -au --partial'; do
  rm -rf disk/*
  mount -o remount,size=1m disk
  if copy $command photos disk; then echo "$command: the disk is not full"; exit 1; fi
  mount -o remount,size=9m disk
  if copy $command photos disk; then code=0; else code=$?; fi
  echo "$command: the second run ends with code $code, $(stat -c %s disk/photos/summer) of 3000000 bytes are there"
done | tee results
if [ "$(grep -c 'code 0, 1048576 of' results)" != 2 ] || ! grep -q 'partial.*code 0, 3000000 of' results; then
  echo "This is not what the top of the script says."; exit 1
fi
