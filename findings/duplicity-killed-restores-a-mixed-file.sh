#!/usr/bin/env bash
# duplicity: if a backup was killed and continued, a file that changed in between is restored as a mix of both versions
#
# Seen with  duplicity 0.8.22 and 3.2.1. Needs Debian 12 with its python3 and gpg.
# Expected   The next run continues a backup that was killed. It stores a file that has changed since then as it is now,
#            or as it was.
# Seen       It keeps the part of the file that it has already stored, and adds the rest of the new version. A restore
#            returns yesterday's beginning and today's end, and reports success. The later runs do not repair that: they
#            say that no file has changed.
# Matters    The backup of a database or an archive is broken, and stays so until the next full backup.
# Do         After a backup was interrupted, delete what it has left with "duplicity cleanup --force", and begin again
#            with "duplicity full". "duplicity verify --compare-data" finds such a file.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill -KILL -- "-${backup:-}" 2> /dev/null; wait 2> /dev/null; rm -rf "$work"' EXIT
cd "$work"

# The script unpacks Debian packages here. apt gets private package lists and runs no update hooks.
mkdir -p lists/partial
echo "Dir::State::Lists $work/lists; Dir::Cache $work; APT::Sandbox::User $(id -un); #clear APT::Update;" > apt.conf
apt-get -qq -c apt.conf update
apt-get -qq -c apt.conf download duplicity='0.8.22-*' librsync2 libb2-1 libgomp1 \
  python3-{fasteners,future,lib2to3,lockfile,monotonic,six}
for package in *.deb; do dpkg -x "$package" debian; done
PATH=$work/debian/usr/bin:$PATH
export LD_LIBRARY_PATH=$work/debian/usr/lib/$HOSTTYPE-linux-gnu
export PYTHONPATH=$work/debian/usr/lib/python3/dist-packages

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
