#!/usr/bin/env bash
# Btrfs: a read with O_DIRECT uses the page cache if its buffer is new
#
# Seen with  Linux 7.3. Needs root, loop devices, Python, btrfs-progs and e2fsprogs.
# Expected   An aligned read with O_DIRECT reads the device, as it does on ext4.
# Seen       If the program has not written to the buffer yet, Btrfs returns the cached page, and reads nothing from the
#            device.
# Matters    A program that verifies its files on the disk, with a newly mapped buffer, verifies only the cache.
# Do         Write to each page of the buffer before the read.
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

python3 - << 'PYTHON' | tee seen
import mmap, os, resource

for system in "ext4", "btrfs":
    with open(f"{system}/file", "wb", 0) as file:
        file.write(b"x" * 65536)
        os.fsync(file)
    direct = os.open(f"{system}/file", os.O_RDONLY | os.O_DIRECT)
    for kind in "new", "written":
        buffer = mmap.mmap(-1, 65536, mmap.MAP_PRIVATE)
        if kind == "written":
            buffer.write(bytes(65536))
        before = resource.getrusage(resource.RUSAGE_SELF).ru_inblock
        count = os.preadv(direct, [buffer], 0)
        sectors = resource.getrusage(resource.RUSAGE_SELF).ru_inblock - before
        print(f"{system}, {kind} buffer: {count} bytes, {sectors * 512} from the device")
PYTHON
diff - seen << 'SEEN' || { echo "This is not what the top of the script says."; exit 1; }
ext4, new buffer: 65536 bytes, 65536 from the device
ext4, written buffer: 65536 bytes, 65536 from the device
btrfs, new buffer: 65536 bytes, 0 from the device
btrfs, written buffer: 65536 bytes, 65536 from the device
SEEN
