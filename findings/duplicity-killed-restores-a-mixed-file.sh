#!/usr/bin/env bash
# duplicity: if a backup was killed and continued, a file that changed in between is restored as a mix of both versions
#
# Seen with  duplicity 0.8.22 and 3.2.1. Installs Debian's package duplicity if it is missing (as root).
# Expected   The next run continues a backup that was killed. It stores a file that has changed since then as it is now, or as
#            it was.
# Seen       It keeps the part of the file that it has already stored, and adds the rest of the new version. A restore returns
#            yesterday's beginning and today's end, and reports success. The later runs do not repair that: they say that no
#            file has changed.
# Matters    The backup of a database or an archive is broken, and stays so until the next full backup.
# Do         After a backup was interrupted, delete what it has left with "duplicity cleanup --force", and begin again with
#            "duplicity full". "duplicity verify --compare-data" finds such a file.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill -KILL -- "-${backup:-}" 2> /dev/null; wait 2> /dev/null; rm -rf "$work"' EXIT
command -v duplicity > /dev/null || { apt-get -qq update; apt-get -qq -y install duplicity > /dev/null; }
require_version() {  # 'VERSION|...' COMMAND...
  [[ $("${@:2}" 2>&1) =~ (^|[^0-9.])(${1//./\\.})([^0-9]|$) ]] ||
    { echo "This script states version $1, but '${*:2}' prints: $("${@:2}" 2>&1)" >&2; exit 1; }
}
require_version '0.8.22|3.2.1' duplicity --version
cd "$work"
export TMPDIR=$work
mkdir home
options=(--archive-dir "$work/cache" --no-encryption --volsize 1)
back_up=(duplicity "${options[@]}" "$work/home" "file://$work/backup")
# write_ledger DAY: writes a file of about 60 MB. Each line begins with the day.
write_ledger() { head -c 40000000 /dev/urandom | base64 | sed "s/^/$1 /" > home/ledger; }
duplicity --version

write_ledger yesterday
cp home/ledger yesterday
setsid "${back_up[@]}" > first.log 2>&1 & backup=$!
timeout 120 sh -c 'until [ -e backup/*.vol4.* ]; do sleep 0.05; done'
kill -KILL -- "-$backup"
wait "$backup" 2> /dev/null || true

write_ledger today
for run in second third; do
  "${back_up[@]}" > "$run.log"
  grep -H -E 'restarting|ChangedFiles|Errors' "$run.log"
done
duplicity "${options[@]}" restore "file://$work/backup" "$work/restored" > restore.log
echo "The restored ledger has this many lines of each day:"
cut -d ' ' -f 1 restored/ledger | sort | uniq -c
if cmp -s restored/ledger yesterday || cmp -s restored/ledger home/ledger; then
  echo "This is not what the top of the script says."; exit 1
fi
