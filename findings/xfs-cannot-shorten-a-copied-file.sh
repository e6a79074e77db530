#!/usr/bin/env bash
# XFS: on a full disk, a file that was once copied with cp cannot be shortened
#
# Seen with  Linux 7.3, GNU coreutils 9.1. Needs root, loop devices and xfsprogs.
# Expected   Shortening a file needs no space.
# Seen       It fails with "No space left on device", unless the new length is a multiple of the block size. cp shares
#            the blocks by default, and XFS has to copy the new last block in order to zero its rest.
# Matters    After an operator has copied a log, its program cannot remove a half-written record on a full disk.
# Do         Truncate to a multiple of the block size, or copy with --reflink=never.
set -euo pipefail
require_version() {  # 'VERSION|...' COMMAND...
  [[ $("${@:2}" 2>&1) =~ (^|[^0-9.])(${1//./\\.})([^0-9]|$) ]] ||
    { echo "This script states version $1, but '${*:2}' prints: $("${@:2}" 2>&1)" >&2; exit 1; }
}
require_version 7.3 uname -r
require_version 9.1 cp --version

# Only this script sees its mounts.
if [ -z "${mounts_are_its_own:-}" ]; then mounts_are_its_own=yes exec unshare --mount bash "$0"; fi
work=$(mktemp -d)
trap 'set +e; umount xfs; rm -rf "$work"' EXIT
cd "$work"
truncate -s 512M xfs.img
mkfs.xfs -q xfs.img > /dev/null
mkdir xfs
mount -o loop xfs.img xfs

head -c 1M /dev/urandom | tee xfs/plain > xfs/copied
cp xfs/copied xfs/backup
sync -f xfs
touch xfs/filler
for length in 64M 4M 256K 4K; do
  while fallocate -o "$(stat -c %s xfs/filler)" -l "$length" xfs/filler 2> /dev/null; do :; done
done

shorten() { echo "$1 to $2 bytes: $(LC_ALL=C truncate -s "$2" "xfs/$1" 2>&1 | sed 's/.*: //' && echo ok)"; }
{
  shorten copied 1048000
  shorten plain 1048000
  shorten copied 4096
} | tee seen
diff - seen << 'SEEN' || { echo "This is not what the top of the script says."; exit 1; }
copied to 1048000 bytes: No space left on device
plain to 1048000 bytes: ok
copied to 4096 bytes: ok
SEEN
