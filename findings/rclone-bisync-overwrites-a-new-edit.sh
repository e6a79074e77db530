#!/usr/bin/env bash
# rclone bisync: what somebody changes on the other side during the run is overwritten or deleted
#
# Seen with  rclone 1.60.1, 1.73.3, and Unison 2.52.1 for comparison. Needs Debian 12 and micromamba.
# Expected   A laptop and an office share a folder by "rclone bisync". If both change a file, bisync keeps both
#            versions. The manual mentions the risk of edits during a run, but presents it as largely solved from
#            version 1.66 on.
# Seen       bisync looks at both sides, and then begins to copy. When it comes to a file, it does not look again. So it
#            replaces what the office has written in the meantime, and deletes a file that the office has just changed.
#            It ends with code 0, and no copy is left.
# Matters    An upload of some films takes hours, and what is written in these hours is at risk. The option
#            --backup-dir2 saves only the deleted file.
# Do         Use Unison where you can. It looks at a file again before it replaces it, and leaves both versions as they
#            are. This script does that the second time.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge rclone=1.73.3
PATH=$work/conda/bin:$PATH

# The script unpacks Debian packages here. apt gets private package lists and runs no update hooks.
mkdir -p lists/partial
echo "Dir::State::Lists $work/lists; Dir::Cache $work; APT::Sandbox::User $(id -un); #clear APT::Update;" > apt.conf
apt-get -qq -c apt.conf update
apt-get -qq -c apt.conf download unison-2.52='2.52.1-*'
for package in *.deb; do dpkg -x "$package" debian; done
PATH=$work/debian/usr/bin:$PATH
ln -s unison-2.52 debian/usr/bin/unison

export HOME=$work
rclone version > version
head -n 1 version
unison -version

# The laptop writes into the notes, and deletes the plan. Then the tool begins, and the office changes both files.
laptop() {
  rm -rf laptop office
  mkdir laptop office
  for name in notes plan list; do echo old > laptop/$name; done
  "$@" > log 2>&1
  for number in {1..9}; do head -c 1000000 /dev/urandom > laptop/film$number; done
  echo 'by the laptop' > laptop/notes
  rm laptop/plan
}
office() {
  timeout 60 sh -c "until $1; do sleep 0.1; done"
  for name in notes plan; do echo 'by the office' > office/$name; done
}
left() { grep -r '^by the' laptop office | grep -v tmp: | sort | paste -sd, | sed 's/,/, /g'; }

laptop rclone bisync --resync laptop office
rclone bisync --bwlimit 1M laptop office > log 2>&1 & run=$!
office 'ls office | grep -q film'
wait "$run"
rclone bisync laptop office > log 2>&1
echo "rclone: code $?. Left: $(left)" | tee usual

# Unison asks before it begins. The office changes the files before the answer.
laptop unison -batch laptop office
{ office 'grep -qs Proceed questions'; echo y; } | unison -auto -dumbtty laptop office > questions 2>&1 || code=$?
echo "Unison: code ${code:-0}. Left: $(left)"
if grep -q 'by the office' usual; then echo "This is not what the top of the script says."; exit 1; fi
