#!/usr/bin/env bash
# tar --remove-files: if the disk is full, it deletes files that are not in the archive
#
# Seen with  GNU tar 1.34 with gzip 1.12, xz 5.4.1 and zstd 1.5.4. Installs Debian's packages xz-utils and zstd if they are
#            missing (as root).
# Expected   "tar -c --zstd --remove-files -f old.tar.zst logs" moves old logs into an archive. A file is deleted when it is in
#            there. If the archive cannot be written, the files stay.
# Seen       tar deletes a file when it has given it to the program that compresses. That still has it in memory when the disk
#            is full, or when it is killed. tar reports an error, but the files are gone.
# Matters    People do this because the disk is nearly full.
# Do         Delete the files in a second step: "tar -c --zstd -f old.tar.zst logs && rm -r logs".
set -euo pipefail

if ! command -v xz > /dev/null || ! command -v zstd > /dev/null; then
  apt-get -qq update; apt-get -qq -y install xz-utils zstd > /dev/null
fi
require_version() {  # 'VERSION|...' COMMAND...
  [[ $("${@:2}" 2>&1) =~ (^|[^0-9.])(${1//./\\.})([^0-9]|$) ]] ||
    { echo "This script states version $1, but '${*:2}' prints: $("${@:2}" 2>&1)" >&2; exit 1; }
}
require_version 1.34 tar --version
require_version 1.12 gzip --version
require_version 5.4.1 xz --version
require_version 1.5.4 zstd --version
# The small disk is mounted for this script alone, so nothing needs to be unmounted.
if [ -z "${mounts_are_its_own:-}" ]; then mounts_are_its_own=yes exec unshare --map-root-user --mount bash "$0"; fi

work=$(mktemp -d)
trap 'umount "$work/disk"; rm -rf "$work"' EXIT
cd "$work"
mkdir disk
mount -t tmpfs -o size=128k tmpfs disk
tar --version | sed -n 1p

# whole FOLDER: counts the logs in a folder that have all their lines.
whole() { grep -rc '' "$1" | grep -c ':1000$' || true; }
lost=0
for program in gzip xz zstd; do
  rm -rf logs disk/* restored
  mkdir logs restored
  awk 'BEGIN { for (i = 0; i < 100000; i++) print "GET /orders/" int(rand() * 1e6) > "logs/" int(i / 1000) }'
  if timeout 100 tar -c --use-compress-program="$program" --remove-files -f disk/old.tar logs 2> log; then cat log; exit 1; fi
  left=$(whole logs)
  $program -dc < disk/old.tar 2> /dev/null | tar -x -C restored 2> /dev/null || true
  stored=$(whole restored)
  echo "$program: of 100 logs, $left are left, $stored are in the archive, and $((100 - left - stored)) are lost"
  lost=$((lost + 100 - left - stored))
done
[ "$lost" -ge 10 ] || { echo "This is not what the top of the script says."; exit 1; }
