#!/usr/bin/env bash
# Btrfs: truncating a preallocated file frees no space
#
# Seen with  Linux 7.3. Needs root, loop devices, btrfs-progs and e2fsprogs.
# Expected   Truncating a file from 32 MiB to 8 KiB frees almost 32 MiB, as it does on ext4. There is no snapshot.
# Seen       du shows 8 KiB, but df shows no more free space. Btrfs keeps a whole extent while a file uses a part of it.
# Matters    A log that releases the unused rest of its preallocated files still fills the disk, and du hides that.
# Do         Copy the used part to a new file without sharing its blocks, and rename the copy.
set -euo pipefail
require_version() {  # 'VERSION|...' COMMAND...
  [[ $("${@:2}" 2>&1) =~ (^|[^0-9.])(${1//./\\.})([^0-9]|$) ]] ||
    { echo "This script states version $1, but '${*:2}' prints: $("${@:2}" 2>&1)" >&2; exit 1; }
}
require_version 7.3 uname -r

# Only this script sees its mounts.
if [ -z "${mounts_are_its_own:-}" ]; then mounts_are_its_own=yes exec unshare --mount bash "$0"; fi
work=$(mktemp -d)
trap 'set +e; umount ext4 btrfs; rm -rf "$work"' EXIT
cd "$work"
for system in ext4 btrfs; do
  truncate -s 512M "$system.img"
  "mkfs.$system" -q "$system.img" > /dev/null
  mkdir "$system"
  mount -o loop "$system.img" "$system"
done

used_kib() { sync -f "$1"; df -k --output=used "$1" | tail -1; }
for system in ext4 btrfs; do
  empty=$(used_kib "$system")
  report() { echo "$system, $1: du $(du -k "$system/log" | cut -f1) KiB, df $((($(used_kib "$system") - empty + 512) / 1024)) MiB"; }
  fallocate -l 32M "$system/log"
  dd if=/dev/urandom of="$system/log" bs=8K count=1 conv=notrunc,fsync status=none
  truncate -s 8K "$system/log"
  report truncated
  cp --reflink=never "$system/log" "$system/copy"
  mv "$system/copy" "$system/log"
  report copied
done | tee seen
diff - seen << 'SEEN' || { echo "This is not what the top of the script says."; exit 1; }
ext4, truncated: du 8 KiB, df 0 MiB
ext4, copied: du 8 KiB, df 0 MiB
btrfs, truncated: du 8 KiB, df 32 MiB
btrfs, copied: du 8 KiB, df 0 MiB
SEEN
