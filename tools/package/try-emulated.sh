#!/usr/bin/env bash
# Runs `sequor quickstart` from an aarch64 release under emulation.
#
#     tools/package/build.sh --arch aarch64 && tools/package/try-emulated.sh target/package/out
#
# Requires qemu-user-static (Debian) and Linux 6.7 or newer, where a namespace can have its own binfmt_misc, so the host
# is not modified. An emulated broker reads its log slowly, so the test uses a short log.
set -euo pipefail
if [ -z "${SEQUOR_TRY-}" ]; then
    SEQUOR_TRY=1 exec unshare --user --map-root-user --mount --pid --fork --kill-child --mount-proc "$0" "$@"
fi

emulator=$(command -v qemu-aarch64-static)
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
tar -xzf "$1"/sequor-*-aarch64-linux.tar.gz -C "$scratch" --strip-components 1 --no-same-owner

# The kernel recognises aarch64 binaries by their ELF header.
mount -t binfmt_misc binfmt_misc /proc/sys/fs/binfmt_misc
magic='\x7fELF\x02\x01\x01\x00\x00\x00\x00\x00\x00\x00\x00\x00\x02\x00\xb7\x00'
mask='\xff\xff\xff\xff\xff\xff\xff\x00\xff\xff\xff\xff\xff\xff\xff\xff\xfe\xff\xff\xff'
printf '%s' ":aarch64:M::$magic:$mask:$emulator:F" > /proc/sys/fs/binfmt_misc/register

seq 3000 > "$scratch/lines"
"$scratch/sequor" --version
SEQUOR_SEGMENT_BYTES=$((8 << 20)) "$scratch/sequor" quickstart "$scratch/lines"
